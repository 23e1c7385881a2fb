// What the page knows of a swarm: the newest view of a node, and what earlier views told; or one
// moment of a run that is played.
//
// Rule of the file: a restart of the node takes nothing away; everything is bounded; clocks are
// never compared: all times are the node's own, `now()` is its clock as of the newest view.

import { isKnown, write } from "./format.js";

export const LINK_S = 60;
const FRESH_S = 15;
const [POINTS, CURVES, NAMES] = [800, 400, 2000];
const KEPT = { merges: 50, timeline: 200, marks: 50 };
const HEARD_OF = "only heard of";

const circle = (r) => `M${-r} 0A${r} ${r} 0 1 1 ${r} 0A${r} ${r} 0 1 1 ${-r} 0Z`;
const cross = "M-1-.6L-.6-1L0-.4L.6-1L1-.6L.4 0L1 .6L.6 1L0 .4L-.6 1L-1 .6L-.4 0Z";
const square = "M-.9-.9H.9V.9H-.9Z";

// What a state means, and the shape that stands for it, about as large as a circle of radius 1.
export const STATES = {
  training: ["trains and mixes", circle(1)],
  alone: ["trains, and has nobody to mix with", circle(1) + circle(0.45)],
  starting: ["has not finished its first cycle", "M0-1.25L1.25 0L0 1.25L-1.25 0Z"],
  throttled: ["rests on purpose, and says why", square],
  leaving: ["is saying goodbye", "M0 1.2L1.2-1H-1.2Z"],
  suspect: ["is silent: others are asked about it", "M0-1.2L1.2 1H-1.2Z"],
  left: ["said goodbye, and is gone", "M-1.2-.4H1.2V.4H-1.2Z"],
  dead: ["is silent for good, without a goodbye", cross],
  unknown: ["never told of itself", circle(0.6)],
  [HEARD_OF]: ["never spoke to this node: it may be made up", circle(0.6) + circle(0.3)],
  up: ["trains and mixes", circle(1)],
  paused: ["is frozen or asleep, and keeps its memory", square],
  down: ["crashed, or was stopped", cross],
  "not there yet": ["was not started yet", circle(0.6) + circle(0.3)],
};
const GONE = ["dead", "leaving", "left", "down", "not there yet"];

export const stateOf = (node) => (Object.hasOwn(STATES, node.state) ? node.state : "unknown");

// Whether it ever spoke to this node; whoever did not may be made up.
export const isMet = (node) => stateOf(node) !== HEARD_OF;

// `old` with the points of `fresh`; where both speak of a time, the fresh ones are believed.
export function appended(old, fresh = []) {
  const points = [...old.filter(([at]) => !(at >= fresh[0]?.[0])), ...fresh];
  if (points.length <= POINTS) return points;
  const half = points.length >> 1; // the older half loses every second point
  return points.filter((_, at) => at >= half || at % 2 === 0);
}

export class Swarm {
  constructor() {
    // `run`: what only a run has that is played; `chosen` and `pointed`: ids of nodes
    Object.assign(this, { view: null, run: null, chosen: null, pointed: null, skew_s: 0 });
    this.forget();
  }

  forget() {
    for (const kind of ["nodes", "links", "curves", "names"]) this[kind] = new Map();
    for (const kind of ["merges", "timeline", "marks", "overall", "rates"]) this[kind] = [];
  }

  now() {
    return this.run ? this.view.at : this.skew_s + performance.now() / 1000;
  }

  // A time in words: of the day, or since a run began.
  clock(at) {
    return this.run ? `${write.number(at)} s` : write.clock(at);
  }

  // The same, and what happened within `near` seconds of it.
  moment(at, near) {
    const is_then = (mark) => mark.at - near <= at && at <= (mark.until ?? mark.at) + near;
    const happened = this.marks.filter(is_then).map(({ detail }) => detail);
    return [this.clock(at), ...happened].join(", ");
  }

  // the node whose details are shown: this one, if no other is meant
  get shown() {
    const ids = [this.pointed, this.chosen, this.view.node, this.nodes.keys().next().value];
    return this.nodes.get(ids.find((id) => this.nodes.has(id)));
  }

  // those that are there; who was only heard of may be made up
  get there() {
    return [...this.nodes.values()].filter((node) => isMet(node) && !GONE.includes(node.state));
  }

  nameOf(id) {
    return this.names.get(id) ?? id?.slice(0, 8) ?? "";
  }

  // A field of the view, of one node: as it is sorted ...
  valueOf(node, { key, format }) {
    if (key === "name") return this.nameOf(node.node);
    if (key === "state") return stateOf(node);
    const value = node[key] ?? null;
    return format === "ago" && isKnown(value) ? value + this.now() - this.view.at : value;
  }

  // ... and as it is written.
  tell(node, field) {
    return (write[field.format] ?? write.text)(this.valueOf(node, field));
  }

  // The newest view of a node; returns exchanges of others that are news.
  take(view) {
    const before = this.view;
    if (before && before.swarm !== view.swarm) this.forget();
    this.skew_s = view.at - performance.now() / 1000;
    this.view = view;
    if (before && ["node", "incarnation"].some((key) => before[key] !== view[key])) {
      this.note("marks", { at: view.started, detail: "this node started" });
    }
    this.nodes = new Map(view.nodes.map((node) => [node.node, node]));
    this.call(view.nodes);
    for (const kind of ["merges", "timeline"]) {
      for (const one of view[kind] ?? []) this.note(kind, one);
    }
    const news = (view.links ?? []).filter(({ a, b, ago_s }) => this.link(a, b, view.at - ago_s));
    for (const [pair, { at }] of this.links) {
      if (view.at - at > LINK_S) this.links.delete(pair);
    }
    this.extend(view);
    return before ? news.filter(({ ago_s }) => ago_s < FRESH_S) : [];
  }

  // Names are labels, not identities: where two nodes have the same one, ids tell them apart.
  call(nodes) {
    if (this.names.size > NAMES) this.names.clear();
    const names = nodes.map(({ name }) => name);
    for (const { node, name } of nodes) {
      const is_unique = names.indexOf(name) === names.lastIndexOf(name);
      if (name) this.names.set(node, is_unique ? name : `${name} ${node.slice(0, 4)}`);
    }
  }

  // The curves, by the points that are new.
  extend({ at, curves, rates }) {
    for (const [id, points] of Object.entries(curves?.nodes ?? {})) {
      this.curves.set(id, appended(this.curves.get(id) ?? [], points));
    }
    for (const id of this.curves.keys()) {
      if (this.curves.size > CURVES && !this.nodes.has(id)) this.curves.delete(id);
    }
    this.overall = appended(this.overall, curves?.overall);
    if (rates) this.rates = appended(this.rates, [[at, rates.bytes_in_per_s, rates.bytes_out_per_s]]);
  }

  // One of the lists that the newest events lead; a view repeats what a live event has told.
  note(kind, one) {
    const id = JSON.stringify([one.at, one.peer ?? one.node, one.role ?? one.kind]);
    const events = this[kind];
    if (events.some((known) => known.id === id)) return;
    const place = events.findIndex((known) => known.at <= one.at);
    events.splice(place < 0 ? events.length : place, 0, { ...one, id });
    events.splice(KEPT[kind]);
  }

  // The newest exchange of two nodes; returns whether it is news.
  link(a, b, at) {
    const pair = a < b ? `${a} ${b}` : `${b} ${a}`;
    // hearsay gives the same exchange slightly different ages
    if (at < this.links.get(pair)?.at + 0.5) return false;
    this.links.set(pair, { a, b, at });
    return true;
  }
}
