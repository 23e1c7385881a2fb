// One card per column: a row for each site and one for all, each with a histogram or its shares.

import { el, named, svg, tellOfScrolling } from "./dom.js";
import { isKnown, shortened, write } from "./format.js";

const COLOURED_LEVELS = 6; // data.css has so many colours
const LABELLED_BARS = 6;
const DAY_MS = 86_400_000;
const PHONE = matchMedia("(max-width: 40rem)");

const opened = new Map(); // the reader's choice, which outlasts a card that is rebuilt

const percent = (share) => (share > 0 && share < 0.005 ? "<1%" : `${Math.round(100 * share)}%`);

// four significant digits, so that years and coordinates can be told apart
export function figure(x) {
  if (!isKnown(x) || Math.abs(x) < 1e-3 || Math.abs(x) >= 1e9) return write.number(x);
  return Math.abs(x) >= 1000 ? write.count(x) : String(Number(x.toPrecision(4)));
}

function day(days) {
  const date = new Date(isKnown(days) ? days * DAY_MS : NaN);
  return Number.isNaN(date.getTime()) ? figure(days) : date.toISOString().slice(0, 10);
}

function picture(kind, width, parts) {
  const label = parts.map(({ title }) => title).join("; ");
  const rects = parts.map(({ title, ...place }) => svg("rect", place, svg("title", {}, title)));
  const frame = { viewBox: `0 0 ${width} 1`, preserveAspectRatio: "none" };
  return svg("svg", { class: kind, role: "img", "aria-label": label, ...frame }, ...rects);
}

function histogram(column, { counts }, format) {
  const most = Math.max(1, ...counts);
  const bars = counts.map((rows, at) => {
    const height = rows ? Math.max(rows / most, 0.05) : 0;
    const bin = column.levels[at] ?? `${format(column.edges[at])} to ${format(column.edges[at + 1])}`;
    return { x: at + 0.06, width: 0.88, y: 1 - height, height, title: `${bin}: about ${write.count(rows)}` };
  });
  return bars.length ? picture("histogram", bars.length, bars) : "";
}

function shares(column, { counts, values }) {
  const parts = counts.slice(0, COLOURED_LEVELS).map((rows, at) => [column.levels[at], rows ?? 0, at]);
  parts.push(["others", values - parts.reduce((sum, [, rows]) => sum + rows, 0), "others"]);
  let end = 0;
  const rects = [];
  for (const [level, rows, colour] of parts.filter(([, rows]) => rows > 0)) {
    const title = `${level}: ${write.count(rows)} (${percent(rows / values)})`;
    rects.push({ x: end, width: rows / values, y: 0, height: 1, class: `level-${colour}`, title });
    end += rows / values;
  }
  return rects.length ? picture("shares", 1, rects) : "";
}

function axis(column, format) {
  const is_each = column.levels.length > 0 && column.levels.length <= LABELLED_BARS;
  const ticks = column.levels.length ? column.levels : column.edges.map(format);
  const shown = is_each ? ticks : [ticks[0] ?? "", ticks.at(-1) ?? ""];
  return el("div", { class: is_each ? "axis each" : "axis" }, ...shown.map((tick) => el("span", {}, tick)));
}

// The cells of a table, as [heading, (figures) => content, class].
function numberCells(column) {
  const format = column.kind === "date" ? day : figure;
  const quantile = (at) => [`${at}%`, ({ quantiles }) => format(quantiles[`p${at}`])];
  const moments = [
    ["mean", ({ mean }) => figure(mean)],
    ["deviation", ({ deviation }) => figure(deviation)],
  ];
  return [
    [axis(column, format), (figures) => histogram(column, figures, format), "chart"],
    ...(column.kind === "date" ? [] : moments), // dates are too wide for more
    ...[5, 50, 95].map(quantile),
  ];
}

function levelCells(column) {
  const count = (level, at) => [
    named(shortened(level, 12)),
    ({ counts }) => (counts[at] === null ? "<10" : write.count(counts[at])),
  ];
  return [["shares", (figures) => shares(column, figures), "chart text"], ...column.levels.slice(0, 3).map(count)];
}

// Images and texts have only counts.
function tallyCells(column) {
  const tally = (reason) => [named(reason), ({ left_out }) => write.count(left_out[reason])];
  return [[`${column.kind}s`, ({ values }) => write.count(values)], ...Object.keys(column.overall.left_out).map(tally)];
}

function legend(column) {
  const entry = (level, colour) => el("li", {}, el("i", { class: `level-${colour}` }), named(shortened(level, 30)));
  const entries = column.levels.slice(0, COLOURED_LEVELS).map(entry);
  const has_others = column.overall.others > 0 || column.levels.length > COLOURED_LEVELS;
  return el("ul", { class: "key" }, ...entries, ...(has_others ? [entry("others", "others")] : []));
}

// A table with a row for each of `rows`: [name, value, class].
export function siteTable(title, cells, rows) {
  const heads = cells.map(([head, , kind = ""]) => el("th", { scope: "col", class: kind }, head));
  const body = rows.map(([name, value, rowKind]) => {
    const head = el("th", { scope: "row", "data-key": "name" }, named(name));
    const data = cells.map(([, content, kind = ""]) => el("td", { class: kind }, content(value)));
    return el("tr", { class: rowKind }, head, ...data);
  });
  const head = el("tr", {}, el("th", { scope: "col", "data-key": "name" }, "site"), ...heads);
  const table = el("table", {}, el("thead", {}, head), el("tbody", {}, ...body));
  const box = el("div", { class: "wide", tabindex: 0, role: "region", "aria-label": title }, table);
  const hint = el("p", { class: "soft more-columns", hidden: "" }, "Scroll the table sideways for more columns →");
  new ResizeObserver(() => tellOfScrolling(box)).observe(box); // also when its card is opened
  return el("div", {}, box, hint);
}

// `warned` has the names of the sites that have a warning about this column.
export function columnCard(column, warned, role = column.kind) {
  const is_category = column.kind === "category";
  const missing = ["missing", (one) => percent(one.missing / Math.max(one.values + one.missing, 1))];
  const [chart, ...figures] = (is_category ? levelCells : column.backbone ? tallyCells : numberCells)(column);
  const cells = [chart, ...(role === "label" ? [] : [missing]), ...figures];
  const rows = Object.entries(column.sites).map(([site, one]) => [site, one, warned.includes(site) ? "warned" : ""]);
  const is_open = opened.get(column.name) ?? (role === "label" || warned.length > 0 || !PHONE.matches);
  const card = el(
    "details",
    { class: "card", ...(is_open ? { open: "" } : {}) },
    el("summary", {}, el("h3", {}, named(shortened(column.name, 80)), el("span", { class: "soft" }, role))),
    siteTable(column.name, cells, [...rows, ["all sites", column.overall, "overall"]]),
    is_category ? legend(column) : "",
    column.backbone ? el("p", { class: "soft" }, "Embedded by ", named(column.backbone)) : "",
  );
  card.firstChild.addEventListener("click", () => opened.set(column.name, !card.open));
  return card;
}
