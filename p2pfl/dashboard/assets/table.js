// The table of all nodes: a column for each field of the view, sortable by every one.

import { byId, el, named, setAttributes, setItems, setText, tellOfScrolling } from "./dom.js";
import { write } from "./format.js";
import { STATES, hasAlarm, isMet, stateOf } from "./swarm.js";

const NARROW = matchMedia("(max-width: 40rem)");
const FIRST = NARROW.matches ? 10 : 25;
const ON_A_PHONE = ["name", "state", "accuracy", "test_loss", "scored_model"]; // these come first there
const LAST = "remarks"; // the last column; later fields appear only in a node's details

export class Table {
  constructor(swarm) {
    Object.assign(this, { swarm, sorted: "name", is_down: false, is_whole: false });
    byId("filter").addEventListener("input", () => this.update());
    byId("more").addEventListener("click", () => {
      this.is_whole = !this.is_whole;
      this.update();
    });
  }

  // numbers sort descending first
  sort({ key, format }) {
    this.is_down = this.sorted === key ? !this.is_down : !["text", "ago"].includes(format);
    this.sorted = key;
    this.update();
  }

  update() {
    const { swarm } = this;
    const { fields, unlisted } = swarm.view;
    const columns = fields.slice(0, fields.findIndex(({ key }) => key === LAST) + 1 || undefined);
    if (NARROW.matches) columns.sort((a, b) => ON_A_PHONE.includes(b.key) - ON_A_PHONE.includes(a.key));
    const makeHead = (field) => {
      const button = el("button", { type: "button", title: field.meaning }, field.title);
      button.addEventListener("click", () => this.sort(field));
      return el("th", { scope: "col", "data-key": field.key }, button);
    };
    const way = this.is_down ? "descending" : "ascending";
    setItems(byId("nodes-head"), columns, ({ key }) => key, makeHead, (head, { key }) => {
      setAttributes(head, { "aria-sort": key === this.sorted ? way : "none" });
    });
    const wanted = byId("filter").value.trim().toLowerCase();
    const is_wanted = (node) => {
      return fields.some((field) => swarm.textOf(node, field).toLowerCase().includes(wanted));
    };
    const found = [...swarm.nodes.values()].filter((node) => !wanted || is_wanted(node));
    const by = fields.find(({ key }) => key === this.sorted) ?? fields[0];
    found.sort((a, b) => this.compare(a, b, by));
    const makeRow = ({ node }) => {
      const cells = columns.map(({ key }) => el("td", { "data-key": key }, named("")));
      cells[0].replaceChildren(el("button", { type: "button" }, named("")));
      return el("tr", { "data-node": node }, ...cells);
    };
    const keyOf = ({ node }) => [node, ...columns.map(({ key }) => key)].join(); // columns may change
    const shown = this.is_whole ? found : found.slice(0, FIRST);
    setItems(byId("nodes-body"), shown, keyOf, makeRow, (row, node) => {
      const is_chosen = node.node === swarm.chosen;
      setAttributes(row, { "data-state": stateOf(node), "data-alarm": hasAlarm(node), class: is_chosen ? "is-chosen" : "" });
      setAttributes(row.querySelector("button"), { "aria-pressed": is_chosen });
      row.querySelectorAll("bdi").forEach((cell, at) => setText(cell, swarm.textOf(node, columns[at])));
    });
    tellOfScrolling(byId("nodes-body").closest(".wide"));
    setText(byId("found"), wanted ? `${found.length} of ${swarm.nodes.size}` : "");
    byId("more").hidden = found.length <= FIRST;
    setText(byId("more"), this.is_whole ? `Show the first ${FIRST}` : `Show all ${found.length}`);
    const besides = `and ${write.count(unlisted)} more that were only heard of`;
    setText(byId("unlisted"), unlisted ? besides : "");
  }

  // nodes only heard of and unknown values sort last in both directions
  compare(a, b, field) {
    const states = Object.keys(STATES);
    const [x, y] = [a, b].map((node) => {
      const value = this.swarm.valueOf(node, field);
      return field.key === "state" ? states.indexOf(value) : value === "" ? null : value;
    });
    const last = isMet(b) - isMet(a) || (x === null) - (y === null);
    const order = typeof x === "string" ? x.localeCompare(y, "en", { numeric: true }) : x - y;
    return last || (this.is_down ? -order : order) || (a.node < b.node ? -1 : 1);
  }
}
