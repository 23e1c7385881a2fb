// The swarm graph. The table below has the same data for keyboards and screen readers.
//
// Nodes are placed on a ring in id order, as in the topology rules, with this node on top, so joins
// and departures never reorder them. A crowded ring becomes several concentric ones.

import { byId, el, setAttributes, setItems, setText, svg } from "./dom.js";
import { isKnown, write } from "./format.js";
import { LINE, boxesAround, firstFree, wrapped } from "./labels.js";
import { LINK_S, STATES, stateOf } from "./swarm.js";

const LIT_MS = 1400; // as in page.css
const LIT = 100; // edges that light up at once, at most
const CALM = 60; // edges; beyond, all are fainter
const SHADES = 8;
const LAYERS = 16;
const ENOUGH = 24; // pixels between two nodes
const NAMED = 60; // beyond so many nodes, only this one and the chosen have a name
const NAME_WIDTH = 150; // pixels; a longer name has several lines

const clamped = (x, low, high) => Math.min(Math.max(x, low), high);

// `count` places in a box: {free, radius, places: [{x, y, angle}]}; `free` pixels are between two
// nodes, whose radius is `radius`; angles are clockwise from the top.
export function places(count, width, height) {
  const aside = count > NAMED ? 24 : clamped(width / 7, 24, 96); // for names
  const [rx, ry] = [width / 2 - aside, height / 2 - 42];
  const inner = Math.min(rx, ry);
  let best = { free: -1 };
  for (let layers = 1; layers <= LAYERS && best.free < ENOUGH; layers += 1) {
    const gap = clamped((0.8 * inner) / layers, 0, ENOUGH);
    const around = (2 * Math.PI * (inner - (layers - 1) * gap) * layers) / count;
    const free = layers > 1 ? Math.min(around, gap) : around;
    if (free > best.free) best = { free, layers, gap };
  }
  const placed = Array.from({ length: count }, (_, at) => {
    const angle = (2 * Math.PI * at) / count - (count === 2 ? Math.PI / 2 : 0);
    const deep = count === 1 ? inner : (at % best.layers) * best.gap;
    const [x, y] = [(rx - deep) * Math.sin(angle), -(ry - deep) * Math.cos(angle)];
    return { x: width / 2 + x, y: height / 2 + y, angle };
  });
  return { free: best.free, radius: clamped(best.free * 0.34, 2.5, 15), places: placed };
}

export class Graph {
  constructor(swarm) {
    Object.assign(this, { swarm, at: new Map() });
    this.picture = byId("graph");
    this.ruler = new OffscreenCanvas(1, 1).getContext("2d");
    this.ruler.font = `12px ${getComputedStyle(this.picture).fontFamily}`; // as in page.css
    const groups = ["edges", "lit", "nodes"].map((name) => svg("g", { class: name }));
    [this.edges, this.lit, this.nodes] = groups;
    const shades = Array.from({ length: SHADES }, (_, at) => (at + 0.5) / SHADES);
    this.edges.append(...shades.map((opacity) => svg("path", { opacity })), svg("path"));
    this.picture.append(...groups);
  }

  update() {
    const { nodes, view, there } = this.swarm;
    const ids = [...nodes.keys()].sort();
    const me = Math.max(ids.indexOf(view.node), 0);
    const order = [...ids.slice(me), ...ids.slice(0, me)]; // this node stands on top
    this.size = [this.picture.clientWidth, this.picture.clientHeight];
    if (Math.min(...this.size) < 100) return; // it is not laid out yet
    this.plan = places(order.length, ...this.size);
    this.at = new Map(order.map((id, at) => [id, this.plan.places[at]]));
    // colour shows the first field of format "ratio": the accuracy
    this.share = view.fields.find(({ format }) => format === "ratio");
    const shares = there.map((node) => node[this.share?.key]).filter(isKnown);
    this.low = clamped(Math.floor(Math.min(...shares) * 10) / 10, 0, 0.9);
    const make = (id) => {
      const parts = [svg("circle"), svg("path"), svg("text"), svg("title")];
      return svg("g", { class: "node", "data-node": id }, ...parts);
    };
    this.labels = this.placeNames(order);
    setItems(this.nodes, order, (id) => id, make, (group, id) => this.drawNode(group, id));
    this.drawEdges();
    this.drawLegend([...nodes.values()].map(stateOf));
  }

  // The box and the lines of each name that has room, by id; this node and the chosen always have.
  placeNames(order) {
    const { swarm, size, plan } = this;
    const widthOf = (text) => this.ruler.measureText(text).width;
    const first = [swarm.pointed, swarm.chosen, swarm.view.node].filter((id) => this.at.has(id));
    const taken = plan.places.map(({ x, y }) => ({ x, y, width: 2 * plan.radius, height: 2 * plan.radius }));
    const labels = new Map();
    for (const id of new Set([...first, ...(order.length > NAMED ? [] : order)])) {
      const lines = wrapped(swarm.nameOf(id), Math.min(NAME_WIDTH, 0.4 * size[0]), widthOf);
      const needed = { width: Math.max(...lines.map(widthOf)), height: LINE * lines.length };
      const boxes = boxesAround(this.at.get(id), plan.radius, needed, size);
      const box = firstFree(boxes, taken) ?? (first.includes(id) ? boxes[0] : null);
      if (!box) continue;
      taken.push(box);
      labels.set(id, { box, lines });
    }
    return labels;
  }

  drawNode(group, id) {
    const { swarm, plan, share } = this;
    const node = swarm.nodes.get(id);
    const { x, y } = this.at.get(id);
    const [halo, shape, label, title] = group.children;
    const is_chosen = [swarm.chosen, swarm.pointed].includes(id);
    setAttributes(group, {
      "data-state": stateOf(node),
      class: `node${is_chosen ? " is-chosen" : ""}${node.is_self ? " is-self" : ""}`,
    });
    group.style.transform = `translate(${x.toFixed(1)}px, ${y.toFixed(1)}px)`; // page.css: it glides
    setAttributes(halo, { r: plan.radius + 4 });
    setAttributes(shape, { d: STATES[stateOf(node)][1], transform: `scale(${plan.radius})` });
    const value = node[share?.key];
    const part = clamped(Math.round(((value - this.low) / (1 - this.low)) * 100), 0, 100);
    const mixed = `color-mix(in srgb, var(--high) ${part}%, var(--low))`;
    shape.style.fill = isKnown(value) ? mixed : "";
    const { box, lines = [] } = this.labels.get(id) ?? {};
    setItems(label, [...lines.keys()], (at) => at, () => svg("tspan"), (line, at) => {
      setAttributes(line, { x: (box.x - x).toFixed(1), y: (box.y - y - box.height / 2 + LINE * (at + 0.8)).toFixed(1) });
      setText(line, lines[at]);
    });
    setText(title, `${swarm.nameOf(id)}: ${stateOf(node)}`);
  }

  // The legend gives counts, so that nothing is conveyed by shape or colour alone.
  drawLegend(states) {
    const count = (state) => states.filter((one) => one === state).length;
    const make = (state) => {
      const [meaning, d] = STATES[state];
      const icon = svg("svg", { viewBox: "-1.4 -1.4 2.8 2.8", "aria-hidden": "true" }, svg("path", { d }));
      return el("li", { "data-state": state, title: meaning }, icon, `${state} `, el("b"));
    };
    const there = Object.keys(STATES).filter(count);
    setItems(byId("states"), there, (state) => state, make, (item, state) => {
      setText(item.lastElementChild, String(count(state)));
    });
    setText(byId("scale"), this.share?.title ?? "");
    setText(byId("scale-low"), write.ratio(this.low));
  }

  // The exchanges of the last minute: the older, the fainter; those of a chosen node stand out.
  drawEdges() {
    const { links, pointed, chosen } = this.swarm;
    const now = this.swarm.known_until;
    const focus = this.at.has(pointed) ? pointed : chosen;
    const shades = Array(SHADES + 1).fill("");
    for (const link of links.values()) {
      const fresh = clamped(1 - (now - link.at) / LINK_S, 0, 0.999);
      const is_chosen = [link.a, link.b].includes(focus);
      shades[is_chosen ? SHADES : Math.floor(fresh * SHADES)] += this.edgePath(link);
    }
    shades.forEach((d, at) => setAttributes(this.edges.children[at], { d }));
    setAttributes(this.edges, { opacity: Math.min(1, CALM / links.size) ** 0.7 });
  }

  // Edges bend towards the middle: those of neighbours on the ring do not run through others.
  edgePath({ a, b }) {
    const [from, to] = [this.at.get(a), this.at.get(b)];
    if (!from || !to) return "";
    const [x, y] = ["x", "y"].map((way, at) => (from[way] + to[way]) * 0.325 + this.size[at] * 0.175);
    return `M${from.x} ${from.y}Q${x} ${y} ${to.x} ${to.y}`;
  }

  // Flash the edges of new exchanges; those from one view are spread over a second.
  light(links, kind = "good") {
    if (document.hidden || !byId("protocol").open) return;
    for (const link of links.slice(0, LIT)) {
      setTimeout(() => {
        const edge = svg("path", { class: kind, d: this.edgePath(link) });
        this.lit.append(edge);
        setTimeout(() => edge.remove(), LIT_MS);
      }, links.length > 1 ? Math.random() * 1000 : 0);
    }
  }
}
