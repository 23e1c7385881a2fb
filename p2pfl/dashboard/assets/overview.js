// The top of a live page: what is predicted, how the run stands, who takes part, and the score.
// In a swarm with tables it adds each site's rows and its score alone, from `/v1/data`.

import { byId, el, named, setAttributes, setFacts, setItems, setSentence, setText, tellOfScrolling } from "./dom.js";
import { confirmedBy, finalOf } from "./ending.js";
import { counted, isKnown, ofNodes, shortened, write } from "./format.js";
import { hasAlarm, isMet, stateOf } from "./swarm.js";

const REPORT_EVERY_S = 5;
const REPORT_TIMEOUT_MS = 20_000;
const MEMBERS = 12;
const FLEET = ["test_loss", "own_accuracy", "alarm", "heard_ago_s", "version"]; // fields of the view
const MAIN_SCORE = { classification: ["AUC", "auc"], regression: ["R²", "r2"] };

// For a node that does not say how its run stands, by its own state.
const ACTIVITY = {
  training: "training",
  alone: "training alone, until another node joins",
  starting: "starting",
  idle: "connected, but this node has long added no training steps",
  "not mixing": "training, but this node's exchanges fail",
  throttled: "paused by this node's limits",
  waiting: "waiting for enough nodes before it spends its privacy budget",
  spent: "this node's private training has ended",
  resting: "resting: no node learns anything new",
  "no data": "this node has no data; it keeps the model of the others",
  downloading: "downloading the swarm's model",
  leaving: "shutting down",
};

const meanOf = (values) => values.reduce((sum, value) => sum + value, 0) / values.length;

export class Overview {
  // `draw` is called when the sites' report has arrived.
  constructor(swarm, draw) {
    Object.assign(this, { swarm, draw, report: null, due_s: 0 });
    byId("overview-pair").append(byId("figure-accuracy"));
  }

  update() {
    const { view, nodes } = this.swarm;
    if (!view.has_tables || this.report?.swarm !== view.swarm) this.report = null;
    if (view.has_tables && this.swarm.is_connected) this.renewReport();
    byId("open").hidden = view.is_keyed;
    byId("figure-accuracy").hidden = Boolean(view.roster);
    byId("questions").hidden = !view.roster;
    this.members();
    if (view.roster) return this.roster();
    const is_over = finalOf(view) && this.swarm.has_stopped;
    const { text, epochs, outlook } = view.progress ?? {};
    const run = epochs && outlook ? `${text}; ${outlook}` : text;
    const standing = ofNodes(run || (ACTIVITY[nodes.get(view.node)?.state] ?? ""), view);
    const then = this.swarm.is_connected ? "" : `at ${write.clock(view.at)}: `;
    setSentence(byId("progress"), is_over || !standing ? "" : then + standing);
    this.purpose();
    this.headline();
  }

  // A site on a roster has no model and no score, but questions.
  roster() {
    const { swarm } = this;
    const { sites, questions } = swarm.view.roster;
    const here = swarm.there.filter(({ node }) => sites.includes(node));
    setText(byId("purpose"), "Answers questions with secure sums");
    setText(byId("purpose-more"), "This site sends no model, statistic or score; the sites learn only totals.");
    setSentence(byId("progress"), sites.length ? "" : "the sites are making sure who is there");
    setFacts(byId("headline"), !sites.length ? [] : [
      ["sites here", `${write.count(here.length)} of ${write.count(sites.length)}`, "a question needs all"],
      ["open questions", write.count(questions.filter(({ is_open }) => is_open).length)],
    ]);
    setText(byId("use"), "Every member can read this page, so it shows no result. To approve a question or see its result, use p2pfl questions or the page of p2pfl join on this node's device.");
    const make = ({ number, title }) => el("li", {}, el("strong", {}, `${number}. `, named(title)), el("p", { class: "soft" }, named("")));
    setItems(byId("questions-list"), questions, ({ number, title }) => `${number} ${title}`, make, (item, { asker, standing }) => {
      setText(item.lastChild.firstChild, asker ? `asked by ${swarm.nameOf(asker)} · ${standing}` : standing);
    });
  }

  async renewReport() {
    if (performance.now() / 1000 < this.due_s) return;
    this.due_s = Infinity;
    try {
      const answer = await fetch("v1/data", { signal: AbortSignal.timeout(REPORT_TIMEOUT_MS) });
      const report = answer.ok ? await answer.json() : null;
      if (report?.format === 1) this.report = report;
    } catch {
      // the header says that the node is gone
    }
    this.due_s = performance.now() / 1000 + REPORT_EVERY_S;
    this.draw();
  }

  purpose() {
    const { view } = this.swarm;
    const { label, columns = [], rows } = this.report ?? {};
    const name = view.label ?? label?.name;
    const classes = view.classes ?? (label?.kind === "category" ? label.levels.join(", ") : "");
    const unnamed = view.parameters ? `Trains a model of ${counted(view.parameters, "weight")}` : "No model yet";
    setText(byId("purpose"), name ? `Predicts ${name}` : unnamed);
    const parts = [
      classes && shortened(classes, 160),
      columns.length && `from ${counted(columns.length, "column")}`,
      rows && `${counted(rows, "row")} at all nodes`,
    ];
    setText(byId("purpose-more"), parts.filter(Boolean).join(" · "));
  }

  // The sites that have a score in the swarm, as {site, verdict, together, alone}, and its name.
  scores() {
    const all = this.report?.scores ?? [];
    const [title, key] = MAIN_SCORE[all[0]?.task] ?? [];
    const pairs = all.map(({ site, verdict, swarm, alone }) => ({ site, verdict, together: swarm[key], alone: alone?.[key] }));
    return [pairs.filter(({ together }) => isKnown(together)), title];
  }

  headline() {
    const { view, there, overall, nodes } = this.swarm;
    const { members, result } = view.progress ?? {};
    const [scores, title] = this.scores();
    const compared = scores.filter(({ alone }) => isKnown(alone));
    const is_told = Boolean(finalOf(view)); // by `Ending`
    const company = is_told ? ["trained by", counted((result.trained_by ?? result.sites).length, "node")] : ["taking part", counted(there.length, "node")];
    const facts = [[...company, members ? `the run is for ${counted(members, "node")}` : ""]];
    const better = compared.filter(({ verdict }) => verdict === "better").length;
    // The result has its own score, and one of the live models beside it would read as a second.
    if (is_told && result.score) {
      if (compared.length) facts.push([...(better ? ["clearly better together", `at ${better} of ${counted(compared.length, "node")}`] : ["training together", "no clear gain"]), "in training, against each node's model alone"]);
    } else if (scores.length) {
      const over = compared.length ? compared : scores;
      const [together, alone] = ["together", "alone"].map((key) => write.ratio(meanOf(over.map((one) => one[key]))));
      facts.push([`${title} together`, together, `mean of ${counted(over.length, "live model")}, each on its node's held-out rows`]);
      if (compared.length) facts.push([`${title} alone`, alone, better ? `together is clearly better at ${better} of ${compared.length}` : "no node gains clearly from training together"]);
    } else {
      const [, mean] = overall.at(-1) ?? [];
      const own = nodes.get(view.node);
      const ofModel = (where) => [view.scored, where].filter(Boolean).join("; ");
      if (isKnown(mean)) facts.push(["accuracy", write.ratio(mean), ofModel("mean of the nodes, each on its test data")]);
      else facts.push(["score", own?.test || write.ratio(own?.accuracy), view.privacy ? "a private node shows it in its terminal" : ofModel("at this node")]);
    }
    if (result && !is_told) {
      const note = [ofNodes(result.score ?? "", view), `model ${result.id}`, write.ago(result.ago_s)];
      facts.push(["result so far", `${confirmedBy(view)} ${counted(result.sites.length, "node")}`, note.filter(Boolean).join(" · ")]);
    }
    setFacts(byId("headline"), facts);
    const commands = view.label ? "p2pfl predict, serve or export" : "p2pfl export";
    setText(byId("use"), is_told ? "" : `To use the model, run ${commands} on this node's device.`);
  }

  members() {
    const { swarm } = this;
    const [scores, title] = this.scores();
    const siteOf = ({ node }) => this.report?.sites.find((site) => site.node === node);
    const scoreOf = (node) => scores.find(({ site }) => site === siteOf(node)?.name);
    const met = [...swarm.nodes.values()].filter(isMet);
    const here = new Set(swarm.there);
    met.sort((a, b) => here.has(b) - here.has(a) || hasAlarm(b) - hasAlarm(a) || swarm.nameOf(a.node).localeCompare(swarm.nameOf(b.node), "en", { numeric: true }));
    const columns = [
      ["name", "node", (node) => swarm.nameOf(node.node)],
      ["state", swarm.is_connected ? "state" : "last state", (node) => stateOf(node) + (node.overloaded ? ", overloaded" : "")],
    ];
    if (this.report && !swarm.view.roster) columns.push(["rows", "rows", (node) => write.count(siteOf(node)?.rows)]);
    if (scores.length) {
      for (const key of ["alone", "together"]) columns.push([key, key, (node) => write.ratio(scoreOf(node)?.[key])]);
    } else if (!swarm.view.roster) columns.push(["score", "score", (node) => (isKnown(node.accuracy) ? write.ratio(node.accuracy) : node.test || "–")]);
    if (!scores.length && met.some(({ scores_earlier }) => scores_earlier)) columns.push(["scored_model", "of model", (node) => node.scored_model || "–"]);
    for (const field of FLEET.flatMap((wanted) => swarm.view.fields.filter(({ key }) => key === wanted))) {
      columns.push([field.key, field.title, (node) => swarm.textOf(node, field) || "–"]);
    }
    columns.push(["id", "id", ({ node }) => node.slice(0, 8)]); // as commands take it
    setItems(byId("members-head"), columns, ([key, head]) => key + head, ([key, head]) => el("th", { scope: "col", "data-key": key }, head));
    const make = () => el("tr", {}, ...columns.map(([key]) => el("td", { "data-key": key }, named(""))));
    setItems(byId("members-body"), met.slice(0, MEMBERS), ({ node }) => [node, ...columns.map(([key]) => key)].join(), make, (row, node) => {
      setAttributes(row, { "data-state": stateOf(node), "data-alarm": hasAlarm(node) });
      row.querySelectorAll("bdi").forEach((cell, at) => setText(cell, columns[at][2](node)));
    });
    tellOfScrolling(byId("members-body").closest(".wide"));
    const notes = [
      met.length > MEMBERS && `And ${write.count(met.length - MEMBERS)} more, listed in the details below.`,
      scores.length && `${title} of each node's live model, on its held-out rows; 1 is perfect. The ${swarm.has_stopped ? "report" : "Data view"} has the intervals.`,
      columns.some(([key]) => key === "own_accuracy") && "Own is the accuracy of each node's own model, which leans towards its data.",
    ];
    setText(byId("members-note"), notes.filter(Boolean).join(" "));
    byId("no-nodes").hidden = met.length > 1 || swarm.view.is_keyed || Boolean(finalOf(swarm.view));
  }
}
