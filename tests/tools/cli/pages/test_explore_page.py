"""The page of ``rallypoint explore CONFIG --serve``, in a real browser, and what its server refuses."""

from __future__ import annotations

import http.client
import json
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from browsing import FAINT, Browser
from selenium.webdriver.common.by import By

from rallypoint.cli.explore import page as explore_page
from rallypoint.cli.explore.page import Server, Walker
from rallypoint.cli.main import main
from rallypoint.tla.tools.manifest import load_manifest, select

pytestmark = pytest.mark.ci

CONFIG = "lost-reply-upstream"


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    (entry,) = select(load_manifest(), [CONFIG])
    with Server(Walker(entry, ["Crashes=1"])) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
        thread.start()
        yield server
        server.shutdown()
        thread.join(10)


def ask(server: Server, path: str, **headers: str) -> tuple[int, str]:
    connection = http.client.HTTPConnection("127.0.0.1", server.server_port, timeout=10)
    try:
        connection.request("GET", path, headers={name.replace("_", "-"): value for name, value in headers.items()})
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()


def state(server: Server, *path: str) -> dict[str, Any]:
    status, text = ask(server, f"/state?path={quote(json.dumps(path))}")
    assert status == 200, text
    found: dict[str, Any] = json.loads(text)
    return found


def settled(browser: Browser, steps: int) -> None:
    """The page shows the path of so many steps."""
    deadline = time.monotonic() + 10
    while f", step {steps}:" not in browser.title:
        assert time.monotonic() < deadline, browser.title
        time.sleep(0.02)


def press(browser: Browser, label: str, steps: int) -> None:
    browser.find_element(By.CSS_SELECTOR, f'[data-label="{label}"]').click()
    settled(browser, steps)


def test_a_person_finds_the_defect_and_steps_back(browser: Browser, server: Server) -> None:
    (entry,) = select(load_manifest(), [CONFIG])
    browser.look(1280)
    browser.get(f"http://{server.address}/")
    settled(browser, 0)
    assert browser.find_element(By.ID, "name").text == CONFIG
    press(browser, "InitCounter 0", 1)
    assert browser.switch_to.active_element.get_attribute("data-label") == "Create 0", "the focus stays with the worker"
    browser.switch_to.active_element.send_keys("1")
    settled(browser, 2)
    assert browser.find_element(By.ID, "document").text == "setup"
    assert len(browser.find_elements(By.CSS_SELECTOR, "#drawing svg .number")) == 2
    browser.find_element(By.TAG_NAME, "body").send_keys("b")
    settled(browser, 1)
    browser.back()
    settled(browser, 2)

    path = violating(entry.name)
    browser.get(f"http://{server.address}/#{quote(json.dumps(path[:-1]))}")
    settled(browser, len(path) - 1)
    assert "violated" not in browser.find_element(By.ID, "said").text
    press(browser, path[-1], len(path))
    assert browser.find_element(By.ID, "said").text == f"Step {len(path)}: FinalAllConfirmed violated."
    assert browser.complaints() == []


def violating(name: str) -> list[str]:
    """The steps of the shortest counterexample, by name."""
    from rallypoint.model.explorer import Explorer
    from rallypoint.model.walks import label
    from rallypoint.spec.etcd import INVARIANTS
    from rallypoint.tla.tools.twin_etcd import model_config

    (entry,) = select(load_manifest(), [name])
    checks = {name: INVARIANTS[name] for name in entry.invariants}
    found = Explorer(model_config(entry)).explore(checks, stop_at_first=True)
    return [label(step) for step in found.violations["FinalAllConfirmed"].run]


@pytest.mark.parametrize(("width", "dark"), [(360, False), (360, True), (1600, False), (1600, True)])
def test_the_page_fits_the_screen_and_has_enough_contrast(
    browser: Browser, server: Server, width: int, dark: bool
) -> None:
    browser.look(width, dark=dark)
    browser.get("about:blank")
    browser.get(f"http://{server.address}/#{quote(json.dumps(['InitCounter 0', 'Create 0', 'Crash 0']))}")
    settled(browser, 3)
    assert browser.js("return document.documentElement.scrollWidth") <= width
    assert browser.js(FAINT) == []


def test_each_step_has_a_name_of_its_own_and_says_why(server: Server) -> None:
    found = state(server, "InitCounter 0", "Create 0")
    labels = [step["label"] for step in found["steps"]]
    assert len(labels) == len(set(labels))
    by_label = {step["label"]: step for step in found["steps"]}
    assert by_label["ReadCounter 0"]["then"] == "taking the next version number"
    assert (by_label["Crash 1"]["kind"], by_label["Crash 1"]["left"]) == ("fault", 1)
    assert "only our own nodes" in found["left out"]


@pytest.mark.parametrize(
    "headers",
    [{"Host": "evil.example"}, {"Origin": "http://evil.example"}, {"Sec_Fetch_Site": "cross-site"}, {"Origin": "null"}],
)
def test_requests_from_other_pages_are_refused(server: Server, headers: dict[str, str]) -> None:
    assert ask(server, "/state", **headers) == (403, "only for the page on this machine")


@pytest.mark.parametrize("path", ["[", "{}", '["Nonsense 0"]', json.dumps(["InitCounter 0"] * 501), "[" * 9999])
def test_an_invalid_path_gets_a_one_line_error(server: Server, path: str) -> None:
    status, text = ask(server, f"/state?path={quote(path)}")
    assert status == 400
    assert "\n" not in text
    assert ask(server, "/../main.py")[0] == 404
    assert ask(server, "http://[::1/", Host=server.address)[0] == 404


def test_the_command_serves_until_it_is_interrupted() -> None:
    command = Path(sys.executable).with_name("rallypoint")
    with subprocess.Popen([command, "explore", "crash", "--serve"], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line.startswith("http://127.0.0.1:")
        process.send_signal(signal.SIGINT)
        assert process.wait(20) == 0


def test_the_server_ends_after_an_hour_without_a_request(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(explore_page, "IDLE", 0.0)
    assert main(["explore", "v3-crash", "--serve"]) == 0
    assert "after an hour without a request" in capsys.readouterr().out


def test_a_path_is_replayed_on_a_real_etcd(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (entry,) = select(load_manifest(), ["lost-reply"])
    walker, path = Walker(entry, ["Crashes=1"]), list[str]()
    for worker, steps in ((0, 8), (1, 2), (0, 1)):
        for _ in range(steps):
            own = [one for one in walker.look(path)["steps"] if one["worker"] == worker]
            path.append(next(one["label"] for one in own if one["kind"] == "step"))
    path += ["LoseReply 0", "Crash 1"]
    found = walker.look(path)
    assert found["left out"] == ""
    file = tmp_path / "path.json"
    file.write_text(found["text"], encoding="utf-8")
    assert main(["replay", str(file)]) == 0
    assert f"holds: 1 walk, {len(path)} steps" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ({"model": "crash", "set": [], "path": ["Fly 0"]}, "step 1 cannot be 'Fly 0'"),
        ({"model": "crash", "set": ["N=x"], "path": []}, "a whole number"),
        ({"model": "nowhere", "set": [], "path": []}, "nowhere"),
        ({"model": "crash", "path": []}, "not a schedule"),
        ({"model": CONFIG, "set": [], "path": ["InitCounter 0"]}, "only our own nodes"),
    ],
)
def test_a_path_that_cannot_be_replayed_gets_a_one_line_error(
    text: object, said: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "path.json").write_text(json.dumps(text), encoding="utf-8")
    assert main(["replay", str(tmp_path / "path.json")]) == 2
    error = capsys.readouterr().err
    assert said in error
    assert error.count("\n") == 1


@pytest.mark.parametrize("arguments", [[], ["crash", "expiry"], ["register-stale"]])
def test_what_cannot_be_served_is_one_line(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["explore", *arguments, "--serve"]) == 2
    assert capsys.readouterr().err.count("\n") == 1
