// Value formatting. An unknown value is a dash, never a zero.

const NONE = "–";

export const isKnown = (x) => typeof x === "number" && Number.isFinite(x);

const known = (format) => (x) => (isKnown(x) ? format(x) : NONE);

// by the `format` of a field of the view, and some more
export const write = {
  text: (x) => String(x ?? ""),
  ratio: known((x) => x.toFixed(3)),
  count: known((x) => Math.round(x).toLocaleString("en-GB")),
  // three significant digits
  number: known((x) => {
    const size = Math.abs(x);
    if (size !== 0 && (size >= 1e5 || size < 1e-3)) return x.toExponential(2);
    if (size >= 100) return Math.round(x).toLocaleString("en-GB");
    return String(Number(x.toPrecision(3)));
  }),
  bytes: known((x) => {
    const units = ["B", "kB", "MB", "GB", "TB"];
    let at = 0;
    for (; x >= 999.5 && at < units.length - 1; at += 1) x /= 1000;
    return `${at === 0 ? Math.round(x) : Number(x.toPrecision(3))} ${units[at]}`;
  }),
  rate: known((x) => `${write.bytes(x)}/s`),
  seconds: known((s) => {
    if (s > 0 && s < 0.0995) return `${write.number(s * 1000)} ms`;
    if (s < 90) return `${Number(s.toPrecision(2))} s`;
    if (s < 5400) return `${Math.round(s / 60)} min`;
    if (s < 129600) return `${Math.round(s / 3600)} h`;
    return `${Math.round(s / 86400)} d`;
  }),
  ago: (s) => (isKnown(s) ? (s < 1 ? "now" : `${write.seconds(Math.floor(s))} ago`) : "never"),
  clock: known((unix) => new Date(unix * 1000).toLocaleTimeString("en-GB")),
};

// A run's own sentences say "site" where this page says "node". Names are never changed.
export function ofNodes(text, { nodes }) {
  const phrase = /\b(\d+|more|all|the|this|another|no|own) site(?=s?\b(?![-.]\w))/g;
  return nodes.some(({ name }) => String(name).match(phrase)) ? text : text.replace(phrase, "$1 node");
}

export const counted = (count, noun) => `${write.count(count)} ${noun}${count === 1 ? "" : "s"}`;

// Names as in "north, south and west"; of many, the first and a count.
export function listed(names, most = 8) {
  const shown = names.length > most ? [...names.slice(0, most - 1), `${write.count(names.length - most + 1)} more`] : names;
  return [shown.slice(0, -1).join(", "), shown.at(-1)].filter(Boolean).join(" and ");
}

export function shortened(text, most) {
  const signs = [...text];
  return signs.length > most ? `${signs.slice(0, most - 1).join("")}…` : text;
}
