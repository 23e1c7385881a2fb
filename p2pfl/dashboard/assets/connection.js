// The header of both views: whether the figures are live, and if not, why, and how old they are.

import { byId, setSentence, setText } from "./dom.js";
import { farewell } from "./ending.js";
import { write } from "./format.js";

const CONNECTION = {
  live: "live",
  gone: "no answer from the node: trying again",
  refused: "the node refuses this page: trying again",
  unserved: "the command that served this page has ended",
  outdated: "the node has another version",
};

// When the page last had live figures, by the browser's clock; null before the first.
let live_at = null;

// `view` is the latest one, if any; `link` and `reason` are those that `follow` gives.
export function showConnection(view, link, reason) {
  const is_live = link === "live";
  const [state, title, why = reason] = farewell(view, is_live) ?? [link, CONNECTION[link]];
  const now = Date.now() / 1000;
  if (is_live) live_at = now;
  const root = document.documentElement;
  root.dataset.state = state;
  // the result of a run that has ended does not grow old
  const is_old = !is_live && !["ended", "partial"].includes(state);
  root.toggleAttribute("data-old", is_old);
  setText(byId("state"), title);
  setSentence(byId("why"), why);
  setText(byId("since"), is_old && live_at !== null ? `These figures are ${write.seconds(Math.max(Math.floor(now - live_at), 1))} old.` : "");
}
