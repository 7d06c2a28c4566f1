"""A headless browser, with the checks that the tests make on a page."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from selenium.webdriver import Chrome
from selenium.webdriver.chrome.options import Options
from selenium.webdriver.chrome.service import Service

FLAGS = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync"),
    "--host-resolver-rules=MAP localhost 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)


class Browser(Chrome):
    """A browser with helpers for the tests. ``look`` sets its size and its color scheme."""

    def look(self, width: int, height: int = 900, *, dark: bool = False) -> None:
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 500}
        self.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
        liked = [{"name": "prefers-color-scheme", "value": "dark" if dark else "light"}]
        self.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": liked})

    def js(self, script: str, *arguments: object) -> Any:
        return self.execute_script(script, *arguments)

    def complaints(self) -> list[str]:
        """Return what the page has logged to the console since the last call."""
        entries = self.get_log("browser")  # type: ignore[no-untyped-call]
        return [entry["message"] for entry in entries]


@contextmanager
def opened() -> Iterator[Browser]:
    """Yield a browser for the duration of the block. Raises FileNotFoundError if none is installed."""
    chromium = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
    driver = shutil.which("chromedriver")
    if chromium is None or driver is None:
        raise FileNotFoundError("no chromium with chromedriver; Debian: chromium, chromium-driver")
    options = Options()
    options.binary_location = chromium
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    with tempfile.TemporaryDirectory(prefix="rallypoint-browser-", ignore_cleanup_errors=True) as profile:
        for flag in (*FLAGS, f"--user-data-dir={profile}", *(["--no-sandbox"] if os.geteuid() == 0 else [])):
            options.add_argument(flag)
        started = Browser(options=options, service=Service(driver))
        try:
            started.set_page_load_timeout(300)
            yield started
        finally:
            started.quit()


FAINT = """
// Texts whose contrast with what is behind them is below WCAG AA: 4.5, or 3 for large ones.
const channel = value => (value /= 255) <= .04045 ? value / 12.92 : ((value + .055) / 1.055) ** 2.4;
const parse = text => text.match(/[\\d.]+/g).map(Number);
const light = ([r, g, b]) => .2126 * channel(r) + .7152 * channel(g) + .0722 * channel(b);
const behind = element => {
  for (let at = element; at; at = at.parentElement) {
    const colour = parse(getComputedStyle(at).backgroundColor);
    if (colour.length < 4 || colour[3] > 0) return colour;
  }
  return [255, 255, 255];
};
const found = new Set();
const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
while (walker.nextNode()) {
  const element = walker.currentNode.parentElement;
  if (!walker.currentNode.data.trim() || !element.checkVisibility()) continue;
  if (element.closest("script, style, title, :disabled")) continue;
  const style = getComputedStyle(element);
  const both = [light(parse(element.closest("svg") ? style.fill : style.color)), light(behind(element))];
  const contrast = (Math.max(...both) + .05) / (Math.min(...both) + .05);
  const least = parseFloat(style.fontSize) >= 24 ? 3 : 4.5;
  if (contrast < least) found.add(`${element.tagName} ${element.className} ${contrast.toFixed(1)}`);
}
return [...found];
"""
"""JavaScript that returns the elements whose text has too little contrast."""
