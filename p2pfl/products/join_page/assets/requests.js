// Requests to the program behind the page. A part of the page shows its own work and its problem.

import { el, named, setItems, setText } from "./dom.js";

const GONE = "p2pfl does not answer. Start it again, which opens a new page.";

// Commands begin their sentences in lower case, but some begin with the name of a file or a column.
export const capitalised = (text) => text.replace(/^(a|all|another|it|no|nothing|only|that|the|there|these|this|those) /, (word) => word[0].toUpperCase() + word.slice(1));

export function setLines(list, lines) {
  setItems(list, [...new Set(lines)], (line) => line, (line) => el("li", {}, named(capitalised(line))));
}

// Send a body, which is a file or plain values, and return the answer; throws a sentence.
export async function post(path, body = {}) {
  const is_file = body instanceof File;
  const url = is_file ? `${path}?${new URLSearchParams({ name: body.name })}` : path;
  const answer = await fetch(url, { method: "POST", body: is_file ? body : JSON.stringify(body) }).catch(() => {
    throw new Error(is_file ? `${body.name} cannot be read, or p2pfl has stopped. Choose a file again.` : GONE);
  });
  if (!answer.ok) throw new Error((await answer.text()).trim());
  return answer.json();
}

// Run `work` on behalf of the part of the page that holds `control`, which is idle meanwhile.
export async function attempt(control, work, doing = "") {
  if (control.ariaDisabled === "true") return;
  const part = control.closest("form, .question, .card, footer");
  const own = (selector) => [...part.querySelectorAll(selector)].find((one) => one.closest("form, .question, .card") === part);
  const say = (selector, text) => own(selector) && setText(own(selector), text);
  // not `disabled`, which would take the focus from somebody at the keyboard
  if (control.matches("button")) control.ariaDisabled = "true";
  say(".problem", "");
  say(".working", doing);
  try {
    await work();
  } catch (error) {
    say(".problem", capitalised(error.message));
  } finally {
    control.ariaDisabled = null;
    say(".working", "");
  }
}

// Call `take` with each file that is chosen, also with the same one again after it was corrected.
export function onFile(input, doing, take) {
  input.addEventListener("change", async () => {
    const [file] = input.files;
    if (file) await attempt(input, () => take(file), `${doing} ${file.name}`);
    input.value = "";
  });
}

// Have the program make a file, and let the browser save it.
export async function save(part, path, body) {
  setLines(part.querySelector(".notes"), []);
  const { name, notes, url } = await post(path, body);
  el("a", { href: url, download: name }).click();
  setLines(part.querySelector(".notes"), [`Your browser saves it as ${name}, usually among your downloads.`, ...notes]);
}
