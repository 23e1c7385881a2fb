// The page's charts and the curves in each.

import { Chart } from "./chart.js";
import { byId, setText } from "./dom.js";
import { isKnown, write } from "./format.js";

const SHORTEST_S = 30;
const LINES = 100; // maximum number of per-node lines

const scoredText = ({ scored }) => (scored ? `The latest is ${scored}.` : "Scored: the model that each node serves, or that its script reports on.");

// `lines` maps legend names to columns of the series `swarm[of]`.
const CHARTS = {
  accuracy: {
    title: "Accuracy",
    meaning: "Share of right answers; a thin line for each node.",
    of: "overall",
    lines: { mean: 1, "worst tenth": 2 },
    format: write.ratio,
    scale: "ratio",
    empty: "No accuracy yet: tasks without classes have none, and private nodes keep theirs.",
  },
  distance: {
    title: "Consensus distance",
    meaning: "From the models to their mean, l2 norm: it falls as they agree.",
    of: "overall",
    lines: { distance: 3, "from the optimum": 4, "mass drift": 5 },
    format: write.number,
    scale: "log",
    empty: "Not known yet: it needs a few exchanges with others.",
  },
  presence: {
    title: "Availability",
    meaning: "A row for each node, red while it was down, brown while paused, grey before it joined, green once it had ended. The line counts the nodes that were up.",
    of: "overall",
    lines: { up: 6 },
    format: write.count,
    scale: "zero",
    empty: "The run ended before the first sample.",
  },
  traffic: {
    title: "Traffic",
    meaning: "What a node receives and sends; in a report, a moving average.",
    of: "rates",
    lines: { in: 1, out: 2 },
    format: write.rate,
    scale: "zero",
    empty: "Nothing was measured yet.",
  },
};

export class Figures {
  // `choose` gets the time that is clicked at in a chart
  constructor(swarm, choose) {
    this.swarm = swarm;
    const is_run = document.documentElement.dataset.kind === "run";
    const shown = Object.keys(CHARTS).filter((name) => is_run || !byId(`figure-${name}`).matches(".run"));
    this.charts = shown.map((name) => {
      return [name, new Chart(byId(`figure-${name}`), CHARTS[name], swarm, choose)];
    });
  }

  update() {
    const { swarm } = this;
    const { run, marks } = swarm;
    const now = swarm.known_until;
    const until = run ? run.seconds || 1 : Math.ceil(now);
    const first = [swarm.overall, ...swarm.curves.values()].map((points) => points[0]?.[0] ?? now);
    const begin = run ? 0 : Math.min(...first, until - SHORTEST_S);
    const from = Math.max(begin, until - (Number(byId("window").value) || Infinity));
    for (const [name, chart] of this.charts) {
      if (!byId(`figure-${name}`).checkVisibility()) continue;
      const { of, lines: columns } = chart.about;
      // while the node is connected, its last values hold until now
      const held = run ? [] : swarm[of].slice(-1).map((last) => last.with(0, now));
      const points = [...swarm[of], ...held];
      const lines = Object.entries(columns)
        .map(([line, column], at) => ({ name: line, points, column, kind: `whole-${at}` }))
        .filter((line) => line.name !== "worst tenth" || swarm.has_tenths)
        .filter(({ column }) => points.some((point) => isKnown(point[column])));
      if (name === "accuracy") setText(chart.meaning, `${chart.about.meaning} ${run?.scored ?? scoredText(swarm.view)}`);
      const rows = name === "presence" ? run.rows : null;
      chart.draw({ lines: [...(this[name]?.() ?? []), ...lines], rows, marks, from, until, now, version: run ? 0 : swarm.view.at });
    }
  }

  // A line per node, and per baseline of a run; the hovered or selected node is highlighted.
  accuracy() {
    const { curves, pointed, chosen, run } = this.swarm;
    const every = Math.ceil(curves.size / LINES);
    const each = [...curves.values()].filter((_, at) => at % every === 0);
    const lines = each.map((points) => ({ points, column: 1, kind: "each" }));
    for (const [name, points] of Object.entries(run?.baselines ?? {})) {
      lines.push({ name, points, column: 1, kind: `baseline ${name.toLowerCase()}` });
    }
    const id = [pointed, chosen].find((one) => curves.has(one));
    const name = this.swarm.nameOf(id);
    if (id) lines.push({ name, points: curves.get(id), column: 1, kind: "chosen" });
    return lines;
  }

  // A row per node with the periods in which it was not up.
  presence() {
    return this.swarm.run.absences;
  }
}
