// An SVG time-series chart with a slider that reads its values by mouse, touch or arrow keys.

import { el, setAttributes, setItems, setText, svg } from "./dom.js";
import { isKnown, shortened } from "./format.js";

const [LEFT, RIGHT, TOP, BOTTOM] = [56, 8, 8, 20]; // margins in pixels, as in page.css
const TICKS = 5;
const NEAR = 0.01; // events within this fraction of the time axis are shown at the slider

// Axis limits from the minimum and maximum value.
const SCALES = {
  ratio: (least, most) => [Math.min(Math.floor(least * 10) / 10, 0.9), Math.ceil(most * 10) / 10],
  log: (least, most) => [least * 0.9, most * 1.1],
  zero: (_, most) => [0, most * 1.05 || 1],
  span(least, most) {
    const margin = Math.max((most - least) / 20, Math.abs(most) / 200) || 1;
    return [least - margin, most + margin];
  },
};

// Round values from `low` to `high`, about `TICKS` of them.
export function ticks(low, high) {
  const rough = (high - low) / TICKS || 1;
  const ten = 10 ** Math.floor(Math.log10(rough));
  const step = ten * [1, 2, 5, 10].find((m) => ten * m >= rough * 0.999);
  const first = Math.ceil(low / step - 1e-9);
  const count = Math.floor(high / step + 1e-9) - first + 1;
  return Array.from({ length: count }, (_, at) => Number(((first + at) * step).toPrecision(12)));
}

// Ticks of a logarithmic axis: 1, 2, 5, 10, or fewer for a wide range.
export function logTicks(low, high) {
  const [first, last] = [low, high].map((x) => Math.floor(Math.log10(x)));
  const every = Math.ceil((last - first + 1) / TICKS);
  const tens = Array.from({ length: last - first + 1 }, (_, at) => first + at);
  const found = tens
    .filter((ten) => ten % every === 0)
    .flatMap((ten) => (last - first > 2 ? [1] : [1, 2, 5]).map((m) => Number(`${m}e${ten}`)))
    .filter((x) => x >= low && x <= high);
  return found.length > 1 ? found : ticks(low, high);
}

// A curve with gaps where a value is not known; one point a pixel is enough.
function path(points, column, xOf, yOf) {
  let [text, last] = ["", null];
  for (const point of points) {
    const [x, y] = [xOf(point[0]), isKnown(point[column]) ? yOf(point[column]) : NaN];
    if (!Number.isFinite(y)) last = null;
    else if (last === null || x - last >= 1) {
      text += `${last === null ? "M" : "L"}${x.toFixed(1)} ${y.toFixed(1)}`;
      last = x;
    }
  }
  return text;
}

// A stroke without length at each known value; its cap is the dot.
function dots(points, column, xOf, yOf) {
  const shown = points.filter((point) => isKnown(point[column]));
  return shown.map((point) => `M${xOf(point[0]).toFixed(1)} ${yOf(point[column]).toFixed(1)}h0`).join("");
}

export class Chart {
  // A chart in `card`.
  //   about   {title, meaning, format, scale, empty}: `empty` is shown if there is no data
  //   swarm   formats times: see `clock` and `moment` there
  //   choose  called with the time selected by a click or the arrow keys
  constructor(card, about, swarm, choose) {
    Object.assign(this, { about, swarm, cursor: null, drawn: "" });
    [this.key, this.time] = [el("ul", { class: "key" }), el("output")];
    this.curves = svg("svg", { x: LEFT, y: TOP }); // cuts off what is outside
    this.axes = svg("g");
    this.slider = el("input", { type: "range", step: "any", "aria-label": about.title });
    const picture = svg("svg", { "aria-hidden": "true" }, this.axes, this.curves);
    this.empty = el("p", { class: "empty" });
    this.plot = el("div", { class: "plot" }, picture, this.slider, this.empty);
    this.meaning = el("p", { class: "soft" }, about.meaning);
    card.append(el("h2", {}, about.title), this.meaning, this.key, this.time, this.plot);
    const on = (kind, then) => this.slider.addEventListener(kind, then);
    on("pointermove", ({ offsetX }) => {
      const { from, until } = this.shape;
      this.read(from + (offsetX / this.slider.clientWidth) * (until - from));
    });
    on("input", () => this.read(Number(this.slider.value)));
    on("change", () => choose(Number(this.slider.value)));
    for (const kind of ["pointerleave", "blur"]) on(kind, () => this.read(null));
  }

  // What is shown:
  //   lines        [{name, points, column, kind, tall}]: y is points[i][column]; `kind` is a class
  //                of page.css, `tall` the width of the line where that has none, in units of y;
  //                named lines appear in the legend; with `is_dotted`, the points are not joined
  //   rows         names of the bands between y = 0, 1, 2, ...; they replace the axis's numbers
  //   marks        [{at, until}]: when something happened
  //   from, until  the time that is shown
  //   now          the time that the legend shows without a cursor
  //   version      changes with the points, if they can change while `until` stays
  draw(shape) {
    this.shape = shape;
    const { from, until, lines } = shape;
    const width = this.plot.clientWidth - LEFT - RIGHT;
    const height = this.plot.clientHeight - TOP - BOTTOM;
    // during playback only the legend changes
    const drawn = [from, until, width, height, shape.version, ...lines.map(({ name }) => name)].join();
    if (drawn !== this.drawn && width > 0) this.paint(width, height);
    this.drawn = drawn;
    setAttributes(this.slider, { min: from, max: until });
    this.read(this.cursor);
  }

  paint(width, height) {
    const { lines, rows: bands, marks, from, until } = this.shape;
    const { scale, format, empty } = this.about;
    const is_log = scale === "log";
    let [least, most] = [Infinity, -Infinity];
    for (const { points, column } of lines) {
      for (const { 0: at, [column]: y } of points) {
        if (at < from || !isKnown(y) || (is_log && y <= 0)) continue;
        [least, most] = [Math.min(least, y), Math.max(most, y)];
      }
    }
    const is_empty = most < least;
    setText(this.empty, is_empty ? empty : "");
    this.plot.classList.toggle("is-empty", is_empty);
    if (is_empty) return;
    const [low, high] = SCALES[scale](least, bands?.length ?? most);
    const sized = is_log ? Math.log : (y) => y;
    const xOf = (at) => ((at - from) / (until - from)) * width;
    const yOf = (y) => height * (1 - (sized(y) - sized(low)) / (sized(high) - sized(low)));
    const label = (y, text) => svg("text", { x: LEFT - 6, y: yOf(y) + TOP, class: "y" }, text);
    const rule = (y) => svg("path", { d: `M${LEFT} ${yOf(y) + TOP}h${width}` });
    const rows = bands
      ? bands.map((name, at) => [rule(at), label(at + 0.5, shortened(name, 7))])
      : (is_log ? logTicks : ticks)(low, high).map((y) => [rule(y), label(y, format(y))]);
    const times = [from, (from + until) / 2, until].map((at, place) => {
      const anchor = ["start", "middle", "end"][place];
      const where = { x: xOf(at) + LEFT, y: height + TOP + 14, "text-anchor": anchor };
      return svg("text", where, this.swarm.clock(at));
    });
    this.axes.replaceChildren(...rows.flat(), ...times);
    setAttributes(this.curves, { width, height });
    const spans = marks.map(({ at, until: end }) => {
      const wide = Math.max(xOf(end ?? at) - xOf(at), 1);
      return svg("rect", { class: "mark", x: xOf(at), width: wide, height });
    });
    const curves = lines.map(({ points, column, kind, tall = 0, is_dotted }) => {
      const wide = yOf(low) - yOf(low + tall);
      return svg("path", { class: kind, "stroke-width": wide, d: (is_dotted ? dots : path)(points, column, xOf, yOf) });
    });
    this.curves.replaceChildren(...spans, ...curves);
  }

  // Show the values at a time in the legend; null: the current ones.
  read(at) {
    this.cursor = at;
    const { lines, from, until, now } = this.shape;
    const time = at ?? now;
    this.slider.value = time;
    // baselines are drawn below the swarm's lines, but named after them
    const isBaseline = ({ kind }) => kind.startsWith("baseline");
    const named = lines.filter(({ name }) => name).sort((a, b) => isBaseline(a) - isBaseline(b));
    const valueOf = ({ points, column }) => points.findLast(([x]) => x <= time)?.[column];
    const make = ({ name, kind }) => el("li", {}, el("i", { class: kind }), `${name} `, el("b"));
    setItems(this.key, named, ({ name }) => name, make, (item, line) => {
      setText(item.lastChild, this.about.format(valueOf(line)));
    });
    const moment = this.swarm.moment(time, (until - from) * NEAR);
    setText(this.time, at === null ? "" : moment);
    setAttributes(this.slider, { "aria-valuetext": `${moment}: ${this.key.innerText}` });
  }
}
