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
const MOVED = "If the node has another address now, `p2pfl page` prints it.";
const UNSERVED = "Run `p2pfl page` again, and open the address that it prints.";

// Whether the page came through that proxy, which answers even if the node does not.
let is_relayed = false;

// `handlers.view`, `.merge`, `.timeline` and `.report` receive the node's events; `.state` receives
// the connection state (a key of `CONNECTION` in connection.js) and its reason.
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
    const { signal } = controller;
    const answer = await fetch("v1/live", { headers, signal }).catch(() => signal.throwIfAborted());
    const has_proxy = Boolean(answer?.headers.get("Via")?.includes("p2pfl-page"));
    // a new proxy on the same port refuses the old one's address
    if (is_relayed && !has_proxy) return on("state", "unserved", UNSERVED);
    if (!answer) return on("state", "gone", MOVED);
    is_relayed = has_proxy;
    if (!answer.ok) return await refused(answer, signal, on);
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
  on("state", ...(is_ours ? ["live", why] : ["outdated", "reload the page"]));
  if (is_ours && (hasEnded(view) || isStopping(view))) return SILENCE_AT_END_S;
  return view.nodes?.length > MANY ? SILENCE_OF_MANY_S : SILENCE_S;
}

async function refused(answer, signal, on) {
  const view = answer.status === UNAVAILABLE ? await fetch("v1/view", { cache: "no-store", signal }) : null;
  if (view?.ok) return take(await view.json(), on, POLLING);
  const why = (await answer.text()).trim() || `it answers ${answer.status}`;
  on("state", answer.status === BAD_GATEWAY ? "gone" : "refused", why);
}
