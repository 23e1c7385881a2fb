// What a study with secure sums asks of a person: the digits of the roll call, and the questions.

import { byId, el, named, setItems, setText } from "./dom.js";
import { attempt, setLines } from "./requests.js";

const problem = () => el("p", { class: "problem", role: "alert" });

export class Sums {
  // `act` sends an action to the program, and shows the new state.
  constructor(act) {
    Object.assign(this, { act, is_waited_for: false });
    byId("call-again").addEventListener("click", ({ target }) => {
      if (confirm("All sites will have to read out their digits anew. Start again?")) attempt(target, () => act("call-again"));
    });
  }

  show({ roll_call, questions, notes, is_running }) {
    // slower sites need this site's digits until a result shows that all have the roster
    const is_needed = { gathering: false, complete: !questions?.some(({ state }) => state === "result") }[roll_call?.stage] ?? true;
    this.rollCall(is_running && (is_needed || roll_call.is_disputed) ? roll_call : null);
    byId("questions").hidden = !questions || (Boolean(roll_call) && roll_call.stage !== "complete");
    setLines(byId("questions-notes"), notes);
    const isAsked = ({ state }) => is_running && state === "unapproved";
    // a changed warning makes a new entry, so that no tick counts for one that was not read
    const keyOf = (one) => JSON.stringify([one.number, one.title, one.warnings, isAsked(one)]);
    // a new question goes below those that wait, so that it cannot slip under the pointer
    const all = questions ?? [];
    const ordered = [...all.filter(isAsked), ...all.filter((one) => !isAsked(one)).reverse()];
    setItems(byId("questions-list"), ordered, keyOf, (one) => this.question(one, isAsked(one)), updateQuestion);
    this.is_waited_for = is_running && (roll_call?.stage === "reading" || ordered.some(isAsked));
  }

  rollCall(call) {
    byId("roll-call").hidden = !call;
    if (!call) return;
    const { stage, text, digits, confirmed, unconfirmed, is_disputed } = call;
    byId("roll-call").dataset.stage = stage;
    setText(byId("roll-call-text"), text);
    setText(byId("digits"), digits);
    byId("own-digits").hidden = !digits;
    byId("call-again").hidden = !is_disputed && !["reading", "stopped"].includes(stage);
    const sites = stage === "reading" ? [...confirmed, ...unconfirmed].sort() : [];
    const keyOf = (site) => JSON.stringify([site, digits, confirmed.includes(site)]);
    setItems(byId("heard"), sites, keyOf, (site) => (confirmed.includes(site) ? confirmedSite(site) : this.digitsOf(site)));
  }

  digitsOf(site) {
    const input = el("input", { id: `digits-${encodeURIComponent(site)}`, inputmode: "numeric", autocomplete: "off", required: "" });
    const button = el("button", {}, "Check");
    const form = el("form", {}, el("label", { for: input.id }, "What does ", named(site), " say?"), input, button, problem());
    form.addEventListener("submit", (event) => {
      event.preventDefault();
      attempt(button, async () => {
        await this.act("confirm", { site, digits: input.value });
        (byId("heard").querySelector("input") ?? byId("questions-title")).focus();
      });
    });
    return form;
  }

  question({ number, title, warnings }, is_asked) {
    const item = el("li", { class: "question" }, el("h3", { tabindex: -1 }, named(title)), el("p", { class: "hint" }, named("")));
    item.append(el("div", { class: "answer" }), el("ul", { class: "notes" }), el("ul", { class: "alerts" }));
    if (!is_asked) return item;
    const tick = el("input", { type: "checkbox" });
    if (warnings.length) item.append(el("label", {}, tick, " I have read the warning, and will answer all the same."));
    const answer = (verb, attributes, words) => {
      const button = el("button", { type: "button", ...attributes }, words);
      button.addEventListener("click", () => attempt(button, async () => {
        if (verb === "approve" && warnings.length && !tick.checked) throw new Error("Please read the warning, and tick its box.");
        if (verb === "decline" && !confirm("This ends the question at all sites. Decline it?")) return;
        await this.act("answer", { verb, number, accepts: warnings });
      }));
      return button;
    };
    const buttons = [answer("approve", { class: "button" }, "Approve"), answer("decline", {}, "Decline for all sites")];
    item.append(el("p", { class: "actions" }, ...buttons), problem());
    return item;
  }
}

function confirmedSite(site) {
  return el("form", {}, el("p", {}, el("b", {}, "✓ "), named(site), " has said the right digits."));
}

function updateQuestion(item, { number, asker, standing, state, description, warnings, table, sentences, dating }) {
  const is_open = ["approved", "unapproved"].includes(state);
  setText(item.querySelector(".hint bdi"), `Question ${number}, asked by ${asker}. ${dating ?? `It ${standing}.`}`);
  setLines(item.querySelector(".notes"), is_open ? description : sentences);
  setLines(item.querySelector(".alerts"), is_open ? warnings : []);
  setItems(item.querySelector(".answer"), table.length ? [table] : [], JSON.stringify, tableOf);
}

function tableOf([header, ...rows]) {
  const head = el("tr", {}, ...header.map((cell) => el("th", { scope: "col" }, named(cell))));
  const rowOf = ([name, ...cells]) => el("tr", {}, el("th", { scope: "row" }, named(name)), ...cells.map((cell) => el("td", {}, cell)));
  const table = el("table", {}, el("thead", {}, head), el("tbody", {}, ...rows.map(rowOf)));
  return el("div", { class: "wide", tabindex: 0, role: "region", "aria-label": "The result" }, table);
}
