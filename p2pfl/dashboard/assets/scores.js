// What a script has pooled with `swarm.mean`: a chart for each score, over the share of the run.

import { Chart } from "./chart.js";
import { byId, el, setItems } from "./dom.js";
import { isKnown, shortened, write } from "./format.js";

const shareText = (share) => `${Math.round(share * 100)} %`;
// Late in a run, scores differ only in their fourth digit.
const scoreText = (x) => (isKnown(x) && Math.abs(x) >= 0.01 && Math.abs(x) < 1000 ? String(Number(x.toPrecision(4))) : write.number(x));

// The chart of one score, and its horizontal axis. A point is [share, value, who is lacking].
class Curve {
  constructor(card, name) {
    const meaning = "The members' mean, over the run.";
    const about = { title: shortened(name, 60), meaning, format: scoreText, scale: "span", empty: "No finite value yet." };
    this.chart = new Chart(card, about, this, () => {});
  }

  clock(share) {
    return shareText(share);
  }

  moment(share) {
    const [at, , lacking] = this.points.findLast(([x]) => x <= share) ?? [share];
    return `at ${shareText(at)} of the run${lacking ? `, without ${lacking}` : ""}`;
  }

  draw(points) {
    this.points = points;
    const lines = [
      { name: "swarm", points, column: 1, kind: "whole-0" },
      { points, column: 1, kind: "dots", is_dotted: true },
    ];
    if (points.some(([, , lacking]) => lacking)) {
      const partial = points.map(([share, value, lacking]) => [share, lacking ? value : null]);
      lines.push({ name: "lacks a member", points: partial, column: 1, kind: "lacking", is_dotted: true });
    }
    this.chart.draw({ lines, marks: [], from: 0, until: 1, now: points.at(-1)[0], version: points.join() });
  }
}

export class Scores {
  constructor(swarm) {
    this.swarm = swarm;
  }

  update() {
    const { scores, has_more_scores } = this.swarm.view.progress ?? {};
    const curves = Object.entries(scores ?? {});
    byId("scores").hidden = !curves.length;
    byId("more-scores").hidden = !has_more_scores;
    const make = ([name]) => {
      const card = el("div", { class: "card" });
      return Object.assign(card, { curve: new Curve(card, name) });
    };
    setItems(byId("scores"), curves, ([name]) => name, make, (card, [, points]) => card.curve.draw(points));
  }
}
