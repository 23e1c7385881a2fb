"""A visit of the page: a window of the browser that notes whatever goes wrong in it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

TIMEOUT_MS = 60_000
REFUSED = "Failed to load resource"
"""Chromium logs every refused connection; the page cannot keep it from that."""
NOTE_VIOLATIONS = """
window.violations = [];
addEventListener("securitypolicyviolation", (event) =>
  window.violations.push(`${event.violatedDirective} ${event.blockedURI} ${event.sample}`));
"""

CONTRASTS = """(() => {
  const canvas = new OffscreenCanvas(1, 1).getContext("2d", { willReadFrequently: true });
  const parts = (colour) => {
    canvas.clearRect(0, 0, 1, 1);
    canvas.fillStyle = colour;
    canvas.fillRect(0, 0, 1, 1);
    return [...canvas.getImageData(0, 0, 1, 1).data];
  };
  const light = (rgb) => {
    const [r, g, b] = rgb.map((c) => c / 255).map((c) =>
      c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4);
    return 0.2126 * r + 0.7152 * g + 0.0722 * b;
  };
  const paper = (node) => {
    for (; node; node = node.parentElement) {
      const [r, g, b, a] = parts(getComputedStyle(node).backgroundColor);
      if (a === 255) return [r, g, b];
    }
  };
  const contrast = (ink, node) => {
    const [a, b] = [light(parts(ink).slice(0, 3)), light(paper(node))];
    return (Math.max(a, b) + 0.05) / (Math.min(a, b) + 0.05);
  };
  const low = [];
  let count = 0;
  const check = (what, ink, node, least) => {
    count += 1;
    if (contrast(ink, node) < least) low.push([what, ink, contrast(ink, node)]);
  };
  const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const node = walker.currentNode.parentElement;
    if (!walker.currentNode.data.trim() || !node.checkVisibility()) continue;
    const style = getComputedStyle(node);
    const ink = node.closest("svg") ? style.fill : style.color;
    check(walker.currentNode.data, ink, node, 4.5);
  }
  for (const curve of document.querySelectorAll(".plot [class^=whole]")) {
    check(curve.className.baseVal, getComputedStyle(curve).stroke, curve, 3);
  }
  for (const node of document.querySelectorAll(".node path[style]")) {
    check(node.parentElement.dataset.state, getComputedStyle(node).fill, node, 3);
  }
  return [count, low];
})()"""
"""How many texts, curves and nodes there are, and those whose contrast is below that of WCAG AA."""


@contextmanager
def visit(
    browser: Any, url: str, *, ignore: str = "", fragment: str = "#protocol", **context: Any
) -> Iterator[Any]:
    """The page at an address; fails at its end if anything went wrong in the browser.

    Args:
        ignore: text of the browser errors that the test itself provokes.
        fragment: of the address; the default opens the protocol's figures.
        context: as of `browser.new_context`.
    """
    window = browser.new_context(**{"viewport": {"width": 1440, "height": 900}} | context)
    errors: list[str] = []
    requested: list[str] = []
    try:
        page = window.new_page()
        page.set_default_timeout(TIMEOUT_MS)
        page.add_init_script(NOTE_VIOLATIONS)
        page.clock.install()
        page.on("console", lambda message: errors.append(message.text))
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("request", lambda request: requested.append(request.url))
        page.goto(url + fragment)
        page.wait_for_selector("#glance div", state="attached")
        yield page
        errors += page.evaluate("window.violations")
        assert [text for text in errors if not ignore or ignore not in text] == []
        assert [one for one in requested if not one.startswith(url)] == []
    finally:
        window.close()


def wait(page: Any, element: str, text: str) -> None:
    """Until the element with this id has the text somewhere in it."""
    page.wait_for_function(
        "([id, text]) => document.getElementById(id).textContent.includes(text)",
        arg=[element, text],
    )


def texts(page: Any, selector: str) -> list[str]:
    """Of all that match."""
    return [str(text) for text in page.locator(selector).all_text_contents()]
