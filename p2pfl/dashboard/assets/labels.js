// Places the names of the graph's nodes: whole, inside the picture, and clear of nodes and each other.

export const LINE = 14; // pixels of a line, as in page.css
const GAP = 6;

// The lines of a name, none wider than `most`; a line ends after punctuation where it can.
export function wrapped(name, most, widthOf) {
  const lines = [""];
  for (const word of name.split(/(?<=[-_. ])/)) {
    const parts = widthOf(word) > most ? [...new Intl.Segmenter().segment(word)].map(({ segment }) => segment) : [word];
    for (const part of parts) {
      if (lines.at(-1) && widthOf(lines.at(-1) + part) > most) lines.push("");
      lines[lines.length - 1] += part;
    }
  }
  return lines;
}

// A box is {x, y, width, height}, with x and y at its centre.
const overlap = (a, b) => 2 * Math.abs(a.x - b.x) < a.width + b.width && 2 * Math.abs(a.y - b.y) < a.height + b.height;

// The boxes that a label of this size may take around a node, the best first: outside the ring,
// then above or below the node, and last inside the ring.
export function boxesAround({ x, y, angle }, radius, { width, height }, picture) {
  const [dx, dy] = [width, height].map((size) => radius + GAP + size / 2);
  const [aside, above] = [Math.sin(angle), Math.cos(angle)];
  const [right, up] = [aside < 0 ? -dx : dx, above < -1e-9 ? dy : -dy];
  const outside = Math.abs(aside) < 0.3 ? [] : [[right, -above * radius]];
  const inside = (at, size, whole) => Math.min(Math.max(at, size / 2 + 2), whole - size / 2 - 2);
  return [...outside, [0, up], [0, -up], [-right, 0]].map(([across, down]) => {
    return { x: inside(x + across, width, picture[0]), y: inside(y + down, height, picture[1]), width, height };
  });
}

export const firstFree = (boxes, taken) => boxes.find((box) => !taken.some((other) => overlap(box, other)));
