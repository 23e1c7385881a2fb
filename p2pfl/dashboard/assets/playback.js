// Plays back the run embedded in a report; each sample is shown like a live view.

import { byId, el, setFacts, setText, svg } from "./dom.js";

const LENGTH_MS = 20000; // of the whole run, when played
const FRAMES = 200; // maximum number of frames in a playback
const AROUND = 0.01; // events within this fraction of the run are shown with a sample
const NAMED_ROWS = 20; // with more nodes, the rows of the availability chart are numbered
const UP = "1";

// nodes are sorted by their ids
const idOf = (place) => String(place).padStart(6, "0");

function showCard(id, title, ...parts) {
  byId(id).append(el("h2", {}, title), ...parts);
  byId(id).hidden = false;
}

function wideTable(label, head, rows) {
  const line = (tag, cells) => el("tr", {}, ...cells.map((cell) => el(tag, {}, cell)));
  const table = el("table", {}, el("thead", {}, line("th", head)), el("tbody", {}, ...rows.map((row) => line("td", row))));
  return el("div", { class: "wide", tabindex: 0, role: "region", "aria-label": label }, table);
}

// Each node's score alone, as a ring, and in the swarm, as a dot.
function showGains({ verdict, head, axis, rows }) {
  const row = ({ cells, places }) => {
    const [x1, x2] = places.map((place) => place !== null && `${2 + 96 * place}%`);
    const marks = [
      x1 && x2 && svg("line", { x1, x2, y1: 9, y2: 9 }),
      x1 && svg("circle", { cx: x1, cy: 9, r: 6, class: "by-itself" }),
      x2 && svg("circle", { cx: x2, cy: 9, r: 4 }),
    ];
    const picture = svg("svg", { "aria-hidden": true }, ...marks.filter(Boolean));
    return [...cells, picture];
  };
  const table = wideTable("Table of scores", [...head, `○ alone and ● in the swarm, ${axis}`], rows.map(row));
  showCard("gains", "Does the swarm help each node?", el("p", { class: "soft" }, verdict), table);
}

// Of a program or a run by epochs: its outcome, its members, its faults, and what each node printed.
function showAccount({ verdict, outcome, tables, outputs }) {
  showCard("outcome", verdict, el("p", {}, outcome.join(" ")));
  for (const { id, title, head, rows } of tables) {
    showCard(id, title, wideTable(`Table of ${id}`, head, rows));
  }
  const output = ({ name, file, about, text }) => {
    const summary = el("summary", {}, el("strong", {}, name), ` ${about} `, el("span", { class: "soft" }, text.split("\n").at(-1)));
    return el("details", {}, summary, el("pre", { tabindex: 0 }, text), el("a", { href: file }, file));
  };
  if (outputs.length) showCard("outputs", "What did each node print?", ...outputs.map(output));
}

export class Playback {
  // `draw` is called whenever another moment is to be shown.
  constructor(run, swarm, draw) {
    Object.assign(this, { run, swarm, draw, sample: 0, timer: 0 });
    const { names, times, columns, view, overall, rates, marks } = run;
    Object.assign(swarm, { run, overall, rates, marks, timeline: marks });
    const share = columns[view.fields.find(({ format }) => format === "ratio").key];
    const curveOf = (place) => times.map((at, sample) => [at, share[sample][place]]);
    swarm.names = new Map(names.map((name, place) => [idOf(place), name]));
    swarm.curves = new Map(names.map((_, place) => [idOf(place), curveOf(place)]));
    run.rows = names.length <= NAMED_ROWS ? names : null;
    run.absences = Object.keys(run.presence).filter((code) => code !== UP).map(this.absence, this);
    this.slider = byId("time");
    this.slider.max = Math.max(times.length - 1, 0);
    this.slider.addEventListener("input", () => this.show(Number(this.slider.value)));
    byId("play").addEventListener("click", () => (this.timer ? this.pause() : this.play()));
    document.title = `${view.name}: ${run.texts.state}`;
    document.documentElement.dataset.state = run.texts.state;
    for (const [id, text] of Object.entries(run.texts)) setText(byId(id), text);
    for (const [id, facts] of Object.entries(run.facts)) setFacts(byId(id), facts);
    if (run.gains) showGains(run.gains);
    if (run.account) showAccount(run.account);
    this.show(times.length - 1);
  }

  // A row for each node, with a line as long as it was in a state.
  absence(code) {
    const { names, states, times, seconds } = this.run;
    const points = [];
    names.forEach((_, place) => {
      [...states, ""].forEach((row, sample) => {
        const [is_so, was_so] = [row, states[sample - 1]].map((one) => one?.[place] === code);
        const at = times[sample] ?? seconds;
        if (is_so || was_so) points.push([at, place + 0.5]);
        if (was_so && !is_so) points.push([at, null]);
      });
    });
    return { points, column: 1, kind: `absence-${code}`, tall: 1 };
  }

  // The first sample at or after a time, in seconds of the run.
  seek(at) {
    const sample = this.run.times.findIndex((time) => time >= at);
    this.show(sample < 0 ? this.run.times.length - 1 : sample);
  }

  show(sample) {
    const { run, swarm } = this;
    const at = run.times[sample] ?? 0;
    const columns = Object.entries(run.columns);
    const nodes = run.names.map((_, place) => {
      const values = columns.map(([key, rows]) => [key, rows[sample]?.[place]]);
      const state = run.presence[run.states[sample]?.[place] ?? 0];
      return { node: idOf(place), state, ...Object.fromEntries(values) };
    });
    swarm.nodes = new Map(nodes.map((one) => [one.node, one]));
    // neighbours are joined while both are up
    const links = run.links_since?.findLast(([since]) => since <= at)?.[1] ?? run.links;
    const joined = links.filter((ends) => ends.every((place) => run.states[sample]?.[place] === UP));
    swarm.links = new Map(joined.map(([a, b]) => [`${a} ${b}`, { a: idOf(a), b: idOf(b), at }]));
    const [, , , sent] = run.rates.findLast(([time]) => time <= at) ?? [];
    swarm.view = { ...run.view, at, epoch: run.epochs?.[sample], rates: { bytes_out_per_s: sent } };
    this.sample = sample;
    const moment = swarm.moment(at, run.seconds * AROUND);
    Object.assign(this.slider, { value: sample, ariaValueText: moment });
    setText(byId("moment"), moment);
    this.draw();
  }

  play() {
    const last = this.run.times.length - 1;
    const step = Math.ceil(last / FRAMES);
    if (this.sample >= last) this.show(0);
    setText(byId("play"), "Pause");
    this.timer = setInterval(() => {
      if (this.sample >= last) this.pause();
      else this.show(Math.min(this.sample + step, last));
    }, (LENGTH_MS * step) / Math.max(last, 1));
  }

  pause() {
    clearInterval(this.timer);
    this.timer = 0;
    setText(byId("play"), "Play");
  }
}
