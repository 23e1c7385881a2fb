// Entry point: a live stream or a playback updates the swarm, and the page is redrawn at most once
// per frame. A hidden page is not drawn.

import { byId, keepFocusInSight } from "./dom.js";
import { Ending } from "./ending.js";
import { Figures } from "./figures.js";
import { Graph } from "./graph.js";
import { follow } from "./live.js";
import { Overview } from "./overview.js";
import { Panels } from "./panels.js";
import { Playback } from "./playback.js";
import { Scores } from "./scores.js";
import { Swarm } from "./swarm.js";
import { Table } from "./table.js";
import { followTheme } from "./theme.js";

const swarm = new Swarm();
const [graph, panels] = [new Graph(swarm), new Panels(swarm)];
const parts = [panels, new Figures(swarm, seek)];
const protocol = byId("protocol");
const protocolParts = [graph, new Table(swarm)];
let playback = null;
let frame = 0;

function draw() {
  frame ||= requestAnimationFrame(() => {
    frame = 0;
    if (swarm.view) for (const part of [...parts, ...(protocol.open ? protocolParts : [])]) part.update();
  });
}

function seek(at) {
  playback?.seek(at);
}

// Hovering over a node shows its details; clicking pins them.
function point(id) {
  if (swarm.pointed !== id) draw();
  swarm.pointed = id;
}

for (const area of [byId("graph"), byId("nodes-body")]) {
  const idOf = (event) => event.target.closest("[data-node]")?.dataset.node ?? null;
  for (const kind of ["pointerover", "focusin"]) area.addEventListener(kind, (event) => point(idOf(event)));
  for (const kind of ["pointerleave", "focusout"]) area.addEventListener(kind, () => point(null));
  area.addEventListener("click", (event) => {
    swarm.chosen = idOf(event) === swarm.chosen ? null : idOf(event);
    draw();
  });
}
byId("timeline").addEventListener("click", (event) => {
  const happened = event.target.closest("li");
  if (happened) seek(Number(happened.dataset.at));
});
keepFocusInSight(byId("nodes-body").closest(".wide"));
byId("window").addEventListener("change", draw);
addEventListener("resize", draw);
protocol.addEventListener("toggle", draw);

followTheme();

const recorded = byId("recorded"); // only the report of a run has it
protocol.open = Boolean(recorded) || location.hash === "#protocol";
if (recorded) playback = new Playback(JSON.parse(recorded.textContent), swarm, draw);
else {
  parts.unshift(new Overview(swarm, draw), new Scores(swarm));
  // in the address, so that a reload or a bookmark opens it again
  protocol.addEventListener("toggle", () => history.replaceState(null, "", protocol.open ? "#protocol" : location.pathname));
  const ending = new Ending();
  follow({
    view(view) {
      graph.light(swarm.take(view));
      ending.show(view);
      draw();
    },
    report: (one) => ending.takeReport(one),
    merge(one) {
      swarm.note("merges", one);
      const ends = { a: swarm.view.node, b: one.peer };
      if (one.is_accepted) swarm.link(ends.a, ends.b, one.at);
      if (one.outcome !== "busy") graph.light([ends], one.is_accepted ? "good" : "bad");
    },
    timeline(one) {
      swarm.note("timeline", one);
      draw();
    },
    state(state, why) {
      swarm.setConnected(state === "live");
      panels.connection(state, why);
      // without the node, a link would lead from the last figures to an error
      byId("views").hidden = !swarm.view?.has_tables || !swarm.is_connected;
      draw();
    },
  });
}
