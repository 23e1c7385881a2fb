// The page after the approval: how the run stands, its result, predictions, and what is kept here.

import { showTerms } from "./choosing.js";
import { byId, el, named, setAttributes, setFacts, setItems, setText } from "./dom.js";
import { attempt, onFile, save, setLines } from "./requests.js";
import { Sums } from "./sums.js";

const BUTTONS = { start: "start", again: "start", "go-on": "start", stop: "stop", leave: "leave", "next-run": "next-run", "ask-again": "next-run" };
const HINTS = {
  running: "Leave this computer on and p2pfl running. You may close this tab: start p2pfl again to come back.",
  elsewhere: "This site was started in another window or a terminal, and can be stopped only there.",
  paused: "Nothing is being sent. The other sites may be waiting for you.",
};

export class TakingPart {
  // `act` sends an action to the program, and shows the new state.
  constructor(act) {
    this.sums = new Sums(act);
    for (const [id, action] of Object.entries(BUTTONS)) {
      byId(id).addEventListener("click", ({ target }) => attempt(target, () => act(action)));
    }
    byId("delete").addEventListener("click", ({ target }) => {
      if (confirm("Delete the copy that p2pfl has made? Your own file stays as it is.")) attempt(target, () => act("delete"));
    });
    for (const button of document.querySelectorAll("[data-save]")) {
      const work = () => save(byId("result"), "save", { name: button.dataset.save });
      button.addEventListener("click", () => attempt(button, work, "Making the file"));
    }
    onFile(byId("newer-table"), "Checking", (file) => act("newer-table", file));
    onFile(byId("cases"), "Predicting for", (file) => save(byId("predicting"), "predict", file));
  }

  show({ joined }, before) {
    const { name, site, result } = joined;
    const focused = document.activeElement;
    setText(byId("title"), name);
    setText(byId("subtitle"), `You take part in this study as ${site}.`);
    if (!before?.joined) this.enter();
    this.run(joined);
    this.result(result);
    this.sums.show(joined);
    this.nextRun(joined);
    this.kept(joined);
    const heading = byId("run").hidden ? byId("result-title") : byId("run-title");
    document.title = `${this.sums.is_waited_for ? "Your turn" : heading.textContent} · ${name} · p2pfl`;
    // the control that had the focus is gone, or the news is above what is being looked at
    const is_news = before && (!before.joined || (result && !before.joined.result && byId("run").hidden));
    if (is_news || !focused.checkVisibility()) heading.focus();
  }

  enter() {
    // the options of the site's table serve those to predict too
    byId("predicting").append(byId("reading"));
    // what was said of another study
    for (const part of [byId("result"), byId("predicting")]) {
      setLines(part.querySelector(".notes"), []);
      setText(part.querySelector(".problem"), "");
    }
  }

  run({ phase, questions, title, text, sites, warnings, dashboard, is_running, can_start, can_stop }) {
    byId("run").hidden = phase === "ended";
    byId("run").dataset.phase = phase;
    byId("run").dataset.busy = is_running && (phase !== "running" || !questions);
    setText(byId("run-title"), title);
    setText(byId("run-text"), text);
    setText(byId("run-hint"), HINTS[can_stop ? "running" : phase === "running" ? "elsewhere" : phase] ?? "");
    setLines(byId("run-warnings"), warnings);
    const make = ({ name }) => el("li", {}, el("strong", {}, named(name)), el("span"));
    setItems(byId("run-sites"), sites, ({ name }) => name, make, (row, { state, is_here }) => {
      setAttributes(row, { "data-here": is_here });
      setText(row.lastChild, state);
    });
    byId("dashboard").hidden = !dashboard;
    if (dashboard) setAttributes(byId("dashboard"), { href: dashboard });
    byId("start").hidden = !can_start;
    byId("stop").hidden = !can_stop;
  }

  result(result) {
    byId("result").hidden = !result;
    byId("predicting").hidden = !result?.files.includes("model.safetensors");
    if (!result) return;
    byId("result").dataset.partial = result.is_partial;
    setText(byId("result-title"), result.title);
    setText(byId("result-words"), result.words);
    setLines(byId("result-alerts"), result.alerts);
    setFacts(byId("result-figures"), result.figures);
    for (const button of document.querySelectorAll("[data-save]")) button.hidden = !result.files.includes(button.dataset.save);
  }

  nextRun({ result, questions, next_run, can_ask_again, can_start, can_stop }) {
    byId("next").hidden = !result && !can_ask_again;
    setText(byId("next-hint"), next_run?.hint ?? "");
    setText(byId("next-run"), next_run?.button ?? "");
    const is_offered = Boolean(next_run?.button) && (can_start || can_stop);
    byId("next-run").parentNode.hidden = !is_offered;
    byId("ask-again").hidden = !(is_offered && questions && result?.alerts.length);
  }

  kept({ phase, result, table, has_copy, is_running, can_start, can_stop, folder, purpose, terms, log, remarks }) {
    const can_return = phase === "ended" && can_start;
    byId("missed").hidden = !can_return || result.is_partial;
    byId("go-on").hidden = !can_return || !result.is_partial;
    setText(byId("approved-purpose"), purpose);
    const copy = `A copy of ${table} is kept here${is_running ? ", which is needed while you take part" : ""}.`;
    setText(byId("kept-text"), has_copy ? copy : `The copy of ${table} has been deleted.`);
    setText(byId("folder"), folder);
    byId("delete").hidden = is_running || !has_copy;
    byId("leave").hidden = can_stop || phase === "stopping";
    showTerms(byId("approved"), terms);
    const among = remarks ? `, with ${remarks} warning${remarks === 1 ? "" : "s"}` : "";
    setText(byId("log-details").firstChild, `Messages of the program${among}`);
    setText(byId("log"), log || "None yet.");
  }
}
