// Entry point of the join page. The program holds all state: the page asks for it every second, and
// gets it back from every action, so a reload or a second tab shows the same.

import { Choosing } from "./choosing.js";
import { byId, setText } from "./dom.js";
import { attempt, post } from "./requests.js";
import { TakingPart } from "./taking-part.js";
import { followTheme } from "./theme.js";

const POLL_MS = 1000;
const CLOSED = "p2pfl has closed, and you can close this tab. To go on later, start it again as you did today.";
const GONE = "p2pfl does not answer. If it was closed, start it again: it opens a new page, on which you can go on.";

let latest = null;
let is_closed = false;

function show(state) {
  // a slow answer may arrive after a newer one
  if (is_closed || state.serial < latest?.serial) return;
  const before = latest;
  latest = state;
  byId("choosing").hidden = Boolean(state.joined);
  byId("taking-part").hidden = !state.joined;
  (state.joined ? takingPart : choosing).show(state, before);
}

async function act(path, body) {
  show(await post(path, body));
}

function showClosed(text) {
  byId("closed").hidden = !text;
  setText(byId("closed"), text);
  for (const id of ["choosing", "taking-part", "quit"]) byId(id).inert = Boolean(text);
}

async function poll() {
  const state = await fetch("state").then((answer) => answer.json()).catch(() => null);
  if (is_closed) return;
  setTimeout(poll, POLL_MS);
  showClosed(state ? "" : GONE);
  if (state) show(state);
}

const [choosing, takingPart] = [new Choosing(act), new TakingPart(act)];

byId("quit").addEventListener("click", ({ target }) => {
  const is_running = latest?.joined?.can_stop;
  if (is_running && !confirm("The other sites will wait for you. Close p2pfl all the same?")) return;
  attempt(target, async () => {
    await post("quit");
    is_closed = true;
    showClosed(CLOSED);
    for (const id of ["choosing", "taking-part", "quit"]) byId(id).hidden = true;
  });
});
// a file that is dropped beside its field would replace the page
for (const kind of ["dragover", "drop"]) {
  addEventListener(kind, (event) => event.target.type === "file" || event.preventDefault());
}
followTheme();
poll();
