// Follows a node's event stream (`/v1/live`) and reconnects whenever it breaks.

import { hasEnded, isStopping } from "./ending.js";

const RETRY_MS = 1000;
const FIRST_S = 10; // a busy node may take its time for the first view
const SILENCE_S = 4;
const SILENCE_OF_MANY_S = 12; // beyond 200 nodes a view comes every 5 s
const SILENCE_AT_END_S = 60; // the node may be writing the report
const MANY = 200;

const BAD_GATEWAY = 502; // from the proxy of `p2pfl page`
const UNAVAILABLE = 503;
const POLLING = "too many pages are open at this node: this one polls every second";

// `handlers.view`, `.merge`, `.timeline` and `.report` receive the node's events; `.state` receives
// the connection state ("live", "gone" or "refused") and its reason.
export async function follow(handlers) {
  // in a microtask, so that a handler's exception does not look like a connection error
  const on = (kind, ...args) => queueMicrotask(() => handlers[kind]?.(...args));
  for (;;) {
    try {
      await stream(on);
    } catch (error) {
      on("state", "gone", typeof error === "string" ? error : "");
    }
    await new Promise((done) => setTimeout(done, RETRY_MS));
  }
}

async function stream(on) {
  const controller = new AbortController();
  let [timeout_s, timer] = [FIRST_S, 0];
  const wait = () => {
    clearTimeout(timer);
    const end = () => controller.abort("the connection timed out");
    timer = setTimeout(end, timeout_s * 1000);
  };
  wait();
  try {
    const headers = { Accept: "text/event-stream" };
    const answer = await fetch("v1/live", { headers, signal: controller.signal });
    if (!answer.ok) return await refused(answer, on);
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    let text = "";
    for (let { value, done } = await reader.read(); !done; { value, done } = await reader.read()) {
      const events = (text + value).split("\n\n");
      text = events.pop();
      for (const event of events) {
        const [, kind, data] = /^event: (\w+)\ndata: (.*)$/.exec(event) ?? [];
        if (kind === "view") timeout_s = take(JSON.parse(data), on);
        else if (kind) on(kind, JSON.parse(data));
      }
      wait();
    }
    on("state", "gone", "");
  } finally {
    clearTimeout(timer);
  }
}

// Returns how long to wait for the next one, in seconds.
function take(view, on, why = "") {
  const is_ours = view.format === 1;
  if (is_ours) on("view", view);
  on("state", "live", is_ours ? why : "the node speaks another version: reload the page");
  if (is_ours && (hasEnded(view) || isStopping(view))) return SILENCE_AT_END_S;
  return view.nodes?.length > MANY ? SILENCE_OF_MANY_S : SILENCE_S;
}

async function refused(answer, on) {
  const view = answer.status === UNAVAILABLE ? await fetch("v1/view", { cache: "no-store" }) : null;
  if (view?.ok) take(await view.json(), on, POLLING);
  else if (answer.status === BAD_GATEWAY) on("state", "gone", "");
  else on("state", "refused", (await answer.text()).trim() || `it answers ${answer.status}`);
}
