// Text panels: the header, summary figures, one node's details, and event lists.

import { showConnection } from "./connection.js";
import { byId, el, named, setFacts, setItems, setText, withCommands } from "./dom.js";
import { hasEnded } from "./ending.js";
import { counted, isKnown, write } from "./format.js";
import { STATES, isMet, stateOf } from "./swarm.js";

const TITLES = { live: "", ended: "ended: ", partial: "ended in part: ", stopped: "stopped: " };

export class Panels {
  constructor(swarm) {
    this.swarm = swarm;
  }

  // Show the connection state and its reason.
  connection(link, reason) {
    showConnection(this.swarm.view, link, reason);
    if (this.swarm.view) this.title(); // also in a hidden tab, which is not drawn
  }

  title() {
    const { view, there } = this.swarm;
    const mark = TITLES[document.documentElement.dataset.state] ?? "× not live: ";
    document.title = `${mark}${view.name} · ${counted(there.length, "node")} · p2pfl`;
  }

  update() {
    const { view, run, merges, timeline } = this.swarm;
    setText(byId("name"), view.name);
    setText(byId("swarm"), view.swarm);
    this.glance();
    this.details();
    this.staleness();
    this.list("timeline", timeline);
    for (const name of ["warnings", "alarms", "absences", "replaced", "throttled", "notes"]) this.list(name, view[name]);
    byId("privacy").hidden = !view.privacy;
    byId("privacy-left").value = view.privacy?.share_left ?? 0;
    setText(byId("privacy-text"), view.privacy?.text ?? "");
    if (run) return;
    this.list("merges", merges.map((one) => {
      const kind = one.is_accepted ? "ok" : one.outcome === "busy" ? "busy" : "failed";
      return { ...one, kind, node: one.peer, detail: `${one.why} (${one.role === "initiator" ? "outgoing" : "incoming"})` };
    }));
    const others = Object.entries(view.incompatible ?? {});
    this.list("incompatible", others.map(([address, why]) => `${address}: ${why}`));
    const facts = [
      view.is_keyed ? "members only (swarm key)" : "open to everybody on this network",
      `fault model: ${view.fault_model}`,
      `topology: ${view.topology}`,
      view.weighting?.text,
      !view.roster && `${write.count(view.parameters)} parameters`,
      `up ${write.seconds(view.uptime_s)}`,
      `start ${view.incarnation}`,
      `p2pfl ${view.version}`,
    ];
    setText(byId("facts"), facts.filter(Boolean).join(" · "));
  }

  glance() {
    const { view, run, nodes, there, overall } = this.swarm;
    const now = this.swarm.now();
    const last = overall.findLast(([at]) => at <= now) ?? [];
    const [, mean, worst, distance, , , up = there.length] = last;
    const met = [...nodes.values()].filter(isMet).length;
    const besides = [
      [met - there.length, "gone"],
      [nodes.size - met + (view.unlisted ?? 0), "only heard of"],
    ].filter(([count]) => count > 0).map(([count, what]) => `${write.count(count)} ${what}`);
    const lonely = up > 1 || view.roster || hasEnded(view) ? [] : ["nobody to mix with"];
    const { bytes_in_per_s: received = 0, bytes_out_per_s: sent, exchanges_per_s: often } = view.rates ?? {};
    // the mean of a run stands among its results; these are of one moment
    const when = run ? ` at ${this.swarm.clock(now)}` : "";
    const ended = run ? [...nodes.values()].filter(({ state }) => state === "ended").length : 0;
    const ofAll = run && `of ${write.count(run.nodes)}${ended ? `; ${write.count(ended)} ended` : ""}`;
    setFacts(byId("glance"), [
      ["nodes", write.count(up + ended), run ? ofAll : [...lonely, ...besides].join(", ")],
      ...(run?.epochs ? [[`epoch${when}`, view.epoch]] : []),
      [run ? `accuracy${when}` : "mean accuracy", write.ratio(mean), isKnown(mean) ? view.scored : ""],
      ...(this.swarm.has_tenths ? [[`worst tenth${when}`, write.ratio(worst)]] : []),
      [`consensus distance${when}`, write.number(distance)],
      ["traffic", write.rate(received + sent), run ? "sent per node, mean so far" : "of this node"],
      ...(run ? [] : [["exchanges", `${write.number(often)}/s`, "of this node"]]),
    ]);
  }

  // The details of one node: all fields of the view but its name.
  details() {
    const { swarm } = this;
    const node = swarm.shown;
    if (!node) return;
    setText(byId("details-name"), swarm.nameOf(node.node));
    setText(byId("details-what"), `${node.is_self ? "this node: " : ""}${STATES[stateOf(node)][0]}`);
    const fields = swarm.view.fields.filter(({ key }) => key !== "name");
    const facts = fields.map((field) => [field.title, swarm.textOf(node, field)]);
    setFacts(byId("details"), facts.filter(([, text]) => text));
  }

  // The staleness histogram.
  staleness() {
    const { edges = [], counts = [] } = this.swarm.view.staleness ?? {};
    const most = Math.max(...counts, 0);
    const bins = counts.map((count, at) => {
      return [`${edges[at]} ${isKnown(edges[at + 1]) ? `to ${edges[at + 1]}` : "or more"}`, count];
    });
    const make = ([range]) => {
      const bar = el("td", {}, el("progress", { "aria-hidden": "true" }));
      return el("tr", {}, el("th", { scope: "row" }, range), bar, el("td"));
    };
    setItems(byId("staleness"), most ? bins : [], ([range]) => range, make, (row, [, count]) => {
      Object.assign(row.querySelector("progress"), { max: most, value: count });
      setText(row.lastChild, write.count(count));
    });
  }

  // Render a list of events {id, at, until, kind, node, detail} or of plain strings.
  list(name, events = []) {
    const { run } = this.swarm;
    const make = (event) => {
      if (typeof event === "string") return el("li", {}, el("bdi", {}, ...withCommands(event)));
      const { at, node, kind = "", detail = "" } = event;
      const who = node ? [el("strong", {}, named(this.swarm.nameOf(node))), " "] : [];
      const what = el("p", {}, ...who, el("b", { "data-kind": kind }, kind), kind && detail ? ": " : "", ...withCommands(detail));
      return el("li", { "data-at": at }, el("time", run ? {} : { title: write.clock(at) }), what);
    };
    setItems(byId(name), events, (event) => event.id ?? event, make, (item, { at, until }) => {
      const during = [at, until].filter(isKnown).map(write.number).join("–");
      const ago = () => write.ago(Math.max(this.swarm.now() - at, 0));
      if (isKnown(at)) setText(item.firstChild, run ? `${during} s` : ago());
    });
  }
}
