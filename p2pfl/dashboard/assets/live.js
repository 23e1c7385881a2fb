// The stream of a node (`/v1/live`), followed for ever: if it breaks, it is asked for again.

const AGAIN_MS = 1000;
const FIRST_S = 10; // a busy node may take its time for the first view
const SILENCE_S = 4;
const SILENCE_OF_MANY_S = 12; // beyond 200 nodes a view comes every 5 s
const MANY = 200;

const UNREACHED = 502; // of `p2pfl page`, which stands between a browser and a swarm with a key
const CROWDED = 503;
const INSTEAD = "too many pages are open at this node: this one asks every second";

// `view`, `merge` and `timeline` of `handlers` get what the node tells; `state` how the connection
// is ("live", "gone" or "refused"), and why.
export async function follow(handlers) {
  // apart, so that a mistake there is none of the connection
  const on = (kind, ...told) => queueMicrotask(() => handlers[kind](...told));
  for (;;) {
    try {
      await stream(on);
    } catch (error) {
      on("state", "gone", typeof error === "string" ? error : "");
    }
    await new Promise((done) => setTimeout(done, AGAIN_MS));
  }
}

async function stream(on) {
  const ending = new AbortController();
  let [patience_s, timer] = [FIRST_S, 0];
  const wait = () => {
    clearTimeout(timer);
    const end = () => ending.abort("it fell silent, without a goodbye");
    timer = setTimeout(end, patience_s * 1000);
  };
  wait();
  try {
    const headers = { Accept: "text/event-stream" };
    const answer = await fetch("v1/live", { headers, signal: ending.signal });
    if (!answer.ok) return await refused(answer, on);
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    let text = "";
    for (let { value, done } = await reader.read(); !done; { value, done } = await reader.read()) {
      const events = (text + value).split("\n\n");
      text = events.pop();
      for (const event of events) {
        const [, kind, data] = /^event: (\w+)\ndata: (.*)$/.exec(event) ?? [];
        if (kind === "view") patience_s = take(JSON.parse(data), on);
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
  return view.nodes?.length > MANY ? SILENCE_OF_MANY_S : SILENCE_S;
}

async function refused(answer, on) {
  const view = answer.status === CROWDED ? await fetch("v1/view", { cache: "no-store" }) : null;
  if (view?.ok) take(await view.json(), on, INSTEAD);
  else if (answer.status === UNREACHED) on("state", "gone", "");
  else on("state", "refused", (await answer.text()).trim() || `it answers ${answer.status}`);
}
