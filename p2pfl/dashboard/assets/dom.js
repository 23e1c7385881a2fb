// DOM helpers. Names and reasons are untrusted, so text is always inserted as text nodes and never
// parsed as HTML.
//
// The setters touch the document only where something changed: a page that is rewritten every
// second costs nothing while nothing happens.

const SVG = "http://www.w3.org/2000/svg";

export const byId = (id) => document.getElementById(id);

export function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

export function setAttributes(node, attributes) {
  for (const [key, value] of Object.entries(attributes)) {
    if (node.getAttribute(key) !== String(value)) node.setAttribute(key, value);
  }
}

function filled(node, attributes = {}, ...children) {
  setAttributes(node, attributes);
  node.append(...children);
  return node;
}

export const el = (tag, ...rest) => filled(document.createElement(tag), ...rest);
export const svg = (tag, ...rest) => filled(document.createElementNS(SVG, tag), ...rest);

// Isolate a name's text direction from its surroundings.
export const named = (text) => el("bdi", {}, text);

// The parts of a sentence for the terminal, with our commands as code in place of backticks.
export const withCommands = (text) =>
  text.split(/`((?:p2pfl|timedatectl) [\w .:=-]+)`/).map((part, at) => (at % 2 ? el("code", {}, part) : part));

export function setSentence(node, text) {
  if (node.sentence !== text) node.replaceChildren(...withCommands((node.sentence = text)));
}

// Keyed list rendering: one child per item, created once per `keyOf(item)` and then updated.
export function setItems(parent, items, keyOf, make, update = () => {}) {
  const before = (parent.kept ??= new Map());
  parent.kept = new Map(items.map((item) => [keyOf(item), before.get(keyOf(item)) ?? make(item)]));
  const focused = document.activeElement;
  [...parent.kept.values()].forEach((node, at) => {
    if (parent.children[at] !== node) parent.insertBefore(node, parent.children[at] ?? null);
  });
  while (parent.children.length > parent.kept.size) parent.lastElementChild.remove();
  // a node that is moved loses the focus
  if (focused !== document.activeElement && parent.contains(focused)) focused.focus({ preventScroll: true });
  for (const item of items) update(parent.kept.get(keyOf(item)), item);
}

// Show the hint that follows a table's box while the table is wider than that.
export function tellOfScrolling(box) {
  box.nextElementSibling.hidden = box.scrollWidth <= box.clientWidth;
}

// A browser takes a button for visible that lies under the table's pinned first column.
export function keepFocusInSight(box) {
  box.addEventListener("focusin", ({ target }) => {
    const pinned = target.closest("tr")?.firstElementChild;
    if (!pinned || pinned.contains(target)) return;
    const hidden = pinned.getBoundingClientRect().right + 6 - target.getBoundingClientRect().left;
    if (hidden > 0) box.scrollLeft -= hidden;
  });
}

// Terms and their values: [term, value, note, kind]; page.css has colours for some kinds.
export function setFacts(list, facts) {
  const make = ([term]) => el("div", {}, el("dt", {}, term), el("dd"), el("dd", { class: "note" }));
  setItems(list, facts, ([term]) => term, make, (item, [, value, note = "", kind = ""]) => {
    setText(item.children[1], value);
    setText(item.children[2], note);
    setAttributes(item.children[1], { "data-kind": kind });
  });
}
