// The page's model of a swarm: a node's latest view plus history, or one sample of a playback.
//
// History is bounded and survives a restart of the node. Clocks are never compared: all times are
// the node's, and `now()` extrapolates its clock from the latest view.

import { farewell, finalOf } from "./ending.js";
import { isKnown, write } from "./format.js";

export const LINK_S = 60;
const FRESH_S = 15;
const [POINTS, CURVES, NAMES] = [800, 400, 2000];
const KEPT = { merges: 50, timeline: 200, marks: 50 };
const TENTH_FROM = 10; // as in view.py
const HEARD_OF = "only heard of";

const circle = (r) => `M${-r} 0A${r} ${r} 0 1 1 ${r} 0A${r} ${r} 0 1 1 ${-r} 0Z`;
const cross = "M-1-.6L-.6-1L0-.4L.6-1L1-.6L.4 0L1 .6L.6 1L0 .4L-.6 1L-1 .6L-.4 0Z";
const square = "M-.9-.9H.9V.9H-.9Z";
const dash = "M-1.2-.4H1.2V.4H-1.2Z";

// What a state means, and the shape that stands for it, about as large as a circle of radius 1.
export const STATES = {
  training: ["trains and mixes", circle(1)],
  alone: ["trains, and has nobody to mix with", circle(1) + circle(0.45)],
  starting: ["has not finished its first cycle", "M0-1.25L1.25 0L0 1.25L-1.25 0Z"],
  idle: ["is connected, but has long added no training steps", square],
  "not mixing": ["trains and is connected, but its exchanges fail", circle(1) + circle(0.45)],
  slow: ["trains far below its usual pace, and counts as away", square],
  throttled: ["is paused by its throttle settings", square],
  waiting: ["keeps its privacy budget until enough nodes are there", square],
  spent: ["has ended its private training; mixes, does not train", circle(1)],
  resting: ["trains rarely, because no node learns anything new", circle(1)],
  "no data": ["has no data; mixes and keeps the model", circle(1) + circle(0.7)],
  "on the roster": ["answers questions with secure sums, and sends no model", circle(1)],
  finished: ["has confirmed the result of the run", circle(1)],
  downloading: ["pulls the swarm's model", square],
  leaving: ["is shutting down", "M0 1.2L1.2-1H-1.2Z"],
  suspect: ["does not reply; other nodes are probing it", "M0-1.2L1.2 1H-1.2Z"],
  left: ["shut down gracefully", dash],
  dead: ["stopped replying and was declared dead", cross],
  absent: ["has trained in this swarm, and is not here now", cross],
  "given up": ["has been away for a week, or another device has replaced it", dash],
  retired: ["has gone for good, as an operator has said", dash],
  denied: ["is shut out, so nothing is exchanged with it", cross],
  "locked out": ["did not get the swarm's new key; what it has taught stays", cross],
  unknown: ["has not reported its status", circle(0.6)],
  [HEARD_OF]: ["is known only from rumours and may not exist", circle(0.6) + circle(0.3)],
  up: ["trains and mixes", circle(1)],
  paused: ["is frozen or asleep, and keeps its memory", square],
  down: ["crashed, or was stopped", cross],
  ended: ["has come to the end of its program or epochs", circle(1)],
  "not there yet": ["was not started yet", circle(0.6) + circle(0.3)],
};
const NO_MEMBER = ["given up", "retired", "denied", "locked out"];
const GONE = ["dead", "leaving", "left", "down", "not there yet", "absent", ...NO_MEMBER];

export const stateOf = (node) => (Object.hasOwn(STATES, node.state) ? node.state : "unknown");

// Whether the node was in direct contact with this one; otherwise it may be fake.
export const isMet = (node) => stateOf(node) !== HEARD_OF;

export const hasAlarm = ({ alarm }) => Boolean(alarm) && alarm !== "none";

// A node's own report does not say that it is on a roster, and is out of date once the run has ended.
function roleOf({ node, name, state }, view) {
  if (state === "no data" && view.roster && [view.node, ...view.roster.sites].includes(node)) return "on the roster";
  const result = [HEARD_OF, ...NO_MEMBER].includes(state) ? null : finalOf(view);
  return result?.sites.includes(name) ? "finished" : state;
}

// Append `fresh` to `old`; where they overlap in time, `fresh` wins.
export function appended(old, fresh = []) {
  const points = [...old.filter(([at]) => !(at >= fresh[0]?.[0])), ...fresh];
  if (points.length <= POINTS) return points;
  const half = points.length >> 1; // the older half loses every second point
  return points.filter((_, at) => at >= half || at % 2 === 0);
}

export class Swarm {
  constructor() {
    // `run`: set only in a playback; `chosen` and `pointed`: ids of nodes;
    // `has_stopped`: the node is not connected, and has said why
    Object.assign(this, { view: null, run: null, chosen: null, pointed: null, skew_s: 0, is_connected: true, has_stopped: false });
    this.forget();
  }

  forget() {
    for (const kind of ["nodes", "links", "curves", "names"]) this[kind] = new Map();
    for (const kind of ["merges", "timeline", "marks", "overall", "rates"]) this[kind] = [];
  }

  now() {
    return this.run ? this.view.at : this.skew_s + performance.now() / 1000;
  }

  // The time up to which the page knows the swarm; charts end there.
  get known_until() {
    return this.is_connected ? this.now() : this.view.at;
  }

  setConnected(is_connected) {
    this.is_connected = is_connected;
    this.has_stopped = !is_connected && Boolean(farewell(this.view, false));
  }

  // Of a handful of nodes, the worst tenth is merely the worst one. A run may have expected a value.
  get has_tenths() {
    return Boolean(this.run) || [...this.nodes.values()].filter(({ state }) => !NO_MEMBER.includes(state)).length >= TENTH_FROM;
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

  // live nodes, without those known only from rumours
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
  textOf(node, field) {
    return (write[field.format] ?? write.text)(this.valueOf(node, field));
  }

  // Apply a new view; returns the exchanges between other nodes that are new.
  take(view) {
    const before = this.view;
    if (before && before.swarm !== view.swarm) this.forget();
    this.skew_s = view.at - performance.now() / 1000;
    this.view = view;
    if (before && ["node", "incarnation"].some((key) => before[key] !== view[key])) {
      this.note("marks", { at: view.started, detail: "this node started" });
    }
    this.nodes = new Map(view.nodes.map((node) => [node.node, { ...node, state: roleOf(node, view) }]));
    this.setNames(view.nodes);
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
  setNames(nodes) {
    if (this.names.size > NAMES) this.names.clear();
    const names = nodes.map(({ name }) => name);
    for (const { node, name } of nodes) {
      const is_unique = names.indexOf(name) === names.lastIndexOf(name);
      if (name) this.names.set(node, is_unique ? name : `${name} ${node.slice(0, 4)}`);
    }
  }

  // Append the new points to the curves.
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

  // Insert an event into a newest-first list, unless it is there: views repeat live events.
  note(kind, one) {
    const id = JSON.stringify([one.at, one.peer ?? one.node, one.role ?? one.kind]);
    const events = this[kind];
    if (events.some((known) => known.id === id)) return;
    const place = events.findIndex((known) => known.at <= one.at);
    events.splice(place < 0 ? events.length : place, 0, { ...one, id });
    events.splice(KEPT[kind]);
  }

  // Record an exchange between two nodes; returns whether it is new.
  link(a, b, at) {
    const pair = a < b ? `${a} ${b}` : `${b} ${a}`;
    // gossip gives the same exchange slightly different ages
    if (at < this.links.get(pair)?.at + 0.5) return false;
    this.links.set(pair, { a, b, at });
    return true;
  }
}
