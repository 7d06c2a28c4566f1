"""Makes the README's pictures in docs/pictures: ``python tests/tools/cli/pages/pictures.py``. Needs chromedriver."""

from __future__ import annotations

import base64
import json
import threading
import time
from pathlib import Path
from urllib.parse import quote

from browsing import Browser, opened

from rallypoint.cli.explore.page import Server
from rallypoint.cli.shared.spaces import explore
from rallypoint.spec.sequence import svg
from rallypoint.tla.tools.manifest import load_manifest, select

PLACE = Path(__file__).resolve().parents[4] / "docs" / "pictures"
DRAWN = "lost-join-upstream"
WALKED = "lost-reply-upstream"
PATH = ("InitCounter 0", "Create 0", "ReadCounter 0")
WIDTH, HEIGHT = 1100, 722


def counterexample() -> str:
    """As ``rallypoint explore CONFIG --svg`` draws it."""
    (config,) = select(load_manifest(), [DRAWN])
    found = explore(config)
    return svg(*found.drawing(*found.runs))


def photograph(browser: Browser, address: str, *, dark: bool) -> bytes:
    browser.look(WIDTH, dark=dark)
    browser.execute_cdp_cmd("Emulation.setScrollbarsHidden", {"hidden": True})
    browser.get("about:blank")
    browser.get(f"{address}#{quote(json.dumps(PATH))}")
    deadline = time.monotonic() + 120
    while f", step {len(PATH)}:" not in browser.title:
        assert time.monotonic() < deadline, browser.title
        time.sleep(0.02)
    clip = {"x": 0, "y": 0, "width": WIDTH, "height": HEIGHT, "scale": 1}
    taken = browser.execute_cdp_cmd("Page.captureScreenshot", {"format": "webp", "quality": 80, "clip": clip})
    return base64.b64decode(taken["data"])


def main() -> None:
    PLACE.mkdir(exist_ok=True)
    (PLACE / "counterexample.svg").write_text(counterexample(), encoding="utf-8")
    with Server(WALKED) as server, opened() as browser:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        for name, dark in (("explorer", False), ("explorer-dark", True)):
            (PLACE / f"{name}.webp").write_bytes(photograph(browser, server.start, dark=dark))
        server.shutdown()


if __name__ == "__main__":
    main()
