// The choice between a light and a dark page, which the browser remembers for all views.

import { byId } from "./dom.js";

// Store and return the theme; localStorage throws if storage is disabled.
function storedTheme(chosen) {
  try {
    if (chosen) localStorage.setItem("p2pfl-theme", chosen);
    return localStorage.getItem("p2pfl-theme") ?? "auto";
  } catch {
    return chosen ?? "auto";
  }
}

function applyTheme(chosen) {
  byId("theme").value = document.documentElement.dataset.theme = storedTheme(chosen);
}

export function followTheme() {
  byId("theme").addEventListener("change", () => applyTheme(byId("theme").value));
  applyTheme();
}
