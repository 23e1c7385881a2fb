// The four steps before a site takes part: the invitation, the site, the table, and the approval.

import { byId, el, named, setItems, setText } from "./dom.js";
import { attempt, capitalised, onFile, setLines } from "./requests.js";

const NO_FILE = "or drop it here";
// A terminal has room for one word only.
const HEADINGS = { With: "With whom", Label: "To predict", Used: "Columns used", Leaves: "What leaves", Ends: "When it ends" };

// What a site approves, as rows of [heading, sentences].
export function showTerms(list, terms) {
  const make = ([heading]) => el("div", { "data-heading": heading }, el("dt", {}, HEADINGS[heading] ?? heading), el("dd", {}, el("ul")));
  setItems(list, terms, ([heading]) => heading, make, (row, [, lines]) => setLines(row.querySelector("ul"), lines));
}

export class Choosing {
  // `act` sends an action to the program, and shows the new state.
  constructor(act) {
    Object.assign(this, { act, shown: "" });
    onFile(byId("invitation"), "Reading", (file) => act("invitation", file));
    onFile(byId("table"), "Checking", (file) => act("table", file));
    byId("sites").addEventListener("change", ({ target }) => attempt(target, () => act("site", { site: target.value })));
    byId("reading").addEventListener("change", ({ target }) => {
      const fields = [...byId("reading").querySelectorAll("[name]")];
      const reading = Object.fromEntries(fields.map(({ name, value }) => [name, value]));
      attempt(target, () => act("reading", reading), "Reading with these options");
    });
    // the approval names what was shown, so that it cannot count for anything else
    byId("approve").addEventListener("click", ({ target }) => attempt(target, () => act("approve", { shown: this.shown })));
  }

  show(state, before) {
    const { study, site, table, terms } = state;
    document.title = "Take part in a study · p2pfl";
    setText(byId("title"), "Take part in a study");
    setText(byId("subtitle"), "This page runs on your own computer. Nothing leaves it until you approve.");
    // a site that is asked again can go back to its study as it was
    this.earlier(state.earlier.filter(({ name }) => !study || name === study.name));
    this.study(state);
    setText(byId("table-name"), table || NO_FILE);
    if (!before || before.joined) {
      byId("step-table").querySelector(".body").append(byId("reading"));
      for (const field of byId("reading").querySelectorAll("[name]")) field.value = state.reading[field.name];
    }
    if (state.misfit !== before?.misfit || state.checks !== before.checks) this.misfit(state.misfit);
    showTerms(byId("terms"), terms ?? []);
    this.shown = state.shown;
    setText(byId("approve"), state.is_next_run_due ? "Approve and start the next run" : "Approve and take part");
    const done = [study && !study.needs_terminal, site, terms, false];
    const now = done.findIndex((is_done) => !is_done);
    document.querySelectorAll(".step").forEach((step, at) => {
      step.dataset.stage = at < now ? "done" : at === now ? "now" : "later";
    });
    if (terms && before && !before.terms && (before.joined || document.activeElement === byId("table"))) {
      byId("approve-title").focus();
      byId("step-approve").scrollIntoView({ block: "start" });
    }
  }

  earlier(studies) {
    byId("earlier").hidden = !studies.length;
    setItems(byId("earlier-list"), studies, ({ folder, approved_at }) => folder + approved_at, ({ folder, name, site, table, approved_at }) => {
      const button = el("button", { type: "button", "aria-label": `Open ${name}, as ${site}` }, "Open");
      button.addEventListener("click", () => attempt(button, () => this.act("open", { folder })));
      const day = new Date(approved_at * 1000).toLocaleDateString("en-GB", { dateStyle: "long" });
      const about = el("p", { class: "hint" }, "as ", named(site), ", with ", named(table), `, approved on ${day}`);
      return el("li", {}, el("div", {}, el("strong", {}, named(name)), about), button);
    });
  }

  study({ study, site, invitation }) {
    setText(byId("invitation-name"), invitation || NO_FILE);
    byId("words").hidden = !study;
    byId("needs-terminal").hidden = !study?.needs_terminal;
    setText(byId("needs-terminal"), study?.needs_terminal ?? "");
    setText(byId("study-name"), study?.name ?? "");
    setText(byId("contact"), study?.contact || "its author");
    setText(byId("purpose"), study?.purpose ?? "");
    const make = (name) => el("label", {}, el("input", { type: "radio", name: "site", value: name }), named(name));
    setItems(byId("sites"), study?.sites ?? [], (name) => name, make, ({ firstChild: radio }, name) => {
      if (document.activeElement !== radio) radio.checked = name === site;
    });
  }

  // Why the table does not fit; if the sentence names an option, its field is shown.
  misfit(sentence) {
    setText(byId("step-table").querySelector(".problem"), capitalised(sentence));
    const options = [...byId("reading").querySelectorAll("code")];
    if (options.some(({ textContent }) => sentence.includes(textContent))) byId("reading").open = true;
  }
}
