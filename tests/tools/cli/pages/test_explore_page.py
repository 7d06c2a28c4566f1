"""The page of ``rallypoint explore CONFIG --serve``, in a real browser, and what its server refuses."""

from __future__ import annotations

import http.client
import json
import random
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from browsing import FAINT, Browser
from selenium.webdriver import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from rallypoint.cli.explore import guide
from rallypoint.cli.explore import page as explore_page
from rallypoint.cli.explore.page import Server
from rallypoint.cli.explore.walker import Walker
from rallypoint.cli.main import main
from rallypoint.tla.tools.manifest import load_manifest, select

pytestmark = pytest.mark.ci

CONFIG = "lost-reply-upstream"


@contextmanager
def serving(port: int = 0) -> Iterator[Server]:
    with Server(CONFIG, ["Crashes=1"], port) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join(120)


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with serving() as server:
        yield server


def ask(server: Server, path: str, **headers: str) -> tuple[int, str]:
    connection = http.client.HTTPConnection("127.0.0.1", server.server_port, timeout=120)
    try:
        connection.request("GET", path, headers={name.replace("_", "-"): value for name, value in headers.items()})
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()


def state(server: Server, *path: str) -> dict[str, Any]:
    status, text = ask(server, f"/state?model={CONFIG}&set=Crashes=1&path={quote(json.dumps(path))}")
    assert status == 200, text
    found: dict[str, Any] = json.loads(text)
    return found


def wait_until(browser: Browser, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, browser.title
        time.sleep(0.02)


def settled(browser: Browser, steps: int) -> None:
    """The page shows the path of so many steps."""
    wait_until(browser, lambda: f", step {steps}:" in browser.title)


def is_in_view(browser: Browser, selector: str) -> bool:
    """Return whether the element lies within the window, and nothing covers it."""
    script = """
        const element = document.querySelector(arguments[0]), box = element.getBoundingClientRect();
        return [box.top + 3, box.bottom - 3].every(y => element.contains(document.elementFromPoint(box.left + 20, y)));
    """
    return bool(browser.js(script, selector))


def press(browser: Browser, label: str, steps: int) -> None:
    browser.find_element(By.CSS_SELECTOR, f'[data-label="{label}"]').click()
    settled(browser, steps)


def visit(browser: Browser, server: Server, model: str, path: Sequence[str] = ()) -> None:
    browser.get("about:blank")
    browser.get(f"http://127.0.0.1:{server.server_port}/?model={model}#{quote(json.dumps(path))}")
    settled(browser, len(path))


def text_of(browser: Browser, selector: str) -> str:
    return browser.find_element(By.CSS_SELECTOR, selector).text


def type_keys(browser: Browser, *keys: str) -> None:
    ActionChains(browser).send_keys(*keys).perform()


def walker_of(name: str, *changes: str) -> Walker:
    return Walker(select(load_manifest(), [name])[0], changes)


def ordinary_steps(name: str, path: Sequence[str] = (), most: int = 60) -> list[str]:
    """Go on with the first ordinary step, as long as there is one."""
    walker, path = walker_of(name), list(path)
    while len(path) < most and (steps := [it for it in walker.look(path)["steps"] if it["kind"] == "step"]):
        path.append(steps[0]["label"])
    return path


def of_node_0(actions: str) -> list[str]:
    return [f"{action} 0" for action in actions.split()]


def test_a_person_finds_the_defect_and_steps_back(browser: Browser, server: Server) -> None:
    (entry,) = select(load_manifest(), [CONFIG])
    browser.look(1280)
    browser.get(server.start)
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
    visit(browser, server, CONFIG, path[:-1])
    assert "violated" not in browser.find_element(By.ID, "said").text
    press(browser, path[-1], len(path))
    assert f"FinalAllConfirmed was violated at step {len(path)}." in text_of(browser, "#said")
    assert browser.complaints() == []


def test_the_page_leads_from_pytorchs_defect_to_our_answer(browser: Browser, server: Server) -> None:
    browser.look(1280, 800)
    visit(browser, server, "crash")
    assert not browser.find_element(By.ID, "play").is_displayed()
    browser.find_element(By.CSS_SELECTOR, "#list summary").click()
    wait_until(browser, lambda: browser.find_elements(By.LINK_TEXT, CONFIG))
    browser.find_element(By.LINK_TEXT, CONFIG).click()
    wait_until(browser, lambda: browser.title.startswith(CONFIG))
    browser.find_element(By.CSS_SELECTOR, "#legend summary").click()
    assert all(term in text_of(browser, "#legend") for term in ("L-K", "cas is", "participants [0:0.0 1:1.0]"))

    browser.find_element(By.ID, "play").click()
    settled(browser, 21)
    assert is_in_view(browser, "#taken .fault")
    assert "gets no reply, so node 0 repeats the request." in text_of(browser, "#taken .fault")
    assert "a new read does not tell the node that this write has been made" in text_of(browser, "#taken .fault + li")
    assert "even if it is listed there already" in text_of(browser, "#taken .bad")
    assert "This violates FinalAllConfirmed. It should not happen, by the requirement H-CONFIRMED: " in text_of(
        browser, "#taken .bad"
    )
    assert browser.js(FAINT) == []

    browser.find_element(By.ID, "ours").click()
    wait_until(browser, lambda: browser.title.startswith("lost-reply,"))
    assert text_of(browser, "#said").endswith("under our rules. It violates no invariant.")
    repetition = text_of(browser, "#taken .fault + li")
    assert re.search(
        r"Confirm 0: .* finds its own id 0.0 in the document .*confirmed.*, so node 0 is now a member", repetition
    )
    assert len(browser.find_elements(By.CSS_SELECTOR, ".card.member")) == 2
    browser.back()
    wait_until(browser, lambda: browser.title.startswith(f"{CONFIG}, step 21:"))
    assert browser.complaints() == []


def test_a_run_can_be_followed_again_step_by_step(browser: Browser, server: Server) -> None:
    visit(browser, server, CONFIG, of_node_0("InitCounter LoseReply"))
    browser.find_element(By.ID, "again").click()
    settled(browser, 0)
    type_keys(browser, "f", "f")
    settled(browser, 2)
    assert text_of(browser, "#said") == "Step 2: LoseReply 0."
    assert not browser.find_element(By.ID, "forward").is_enabled()


@pytest.mark.parametrize(
    ("name", "ours", "request_start"),
    [
        ("lost-counter-upstream", "lost-counter", "cas /version_counter"),
        ("lost-join-upstream", "lost-join", "cas /active_version = frozen"),
    ],
)
def test_our_run_loses_the_reply_to_the_same_request(name: str, ours: str, request_start: str) -> None:
    walker = walker_of(name)
    shown = guide.show_ours(walker, guide.show_violation(walker, [])["path"])
    (fault,) = (step for step in shown["taken"] if step["kind"] == "fault")
    assert (shown["name"], fault["action"]) == (ours, "LoseReply")
    assert fault["asks"].startswith(request_start)


def test_an_offered_run_says_what_it_lacks() -> None:
    assert "no violation" in guide.show_violation(walker_of("lost-counter-upstream", "LostReplies=0"), [])["note"]
    assert "only in fair runs" in guide.show_violation(walker_of("dynamic-scale-up-upstream"), [])["note"]
    walker = walker_of("outage-lease-upstream")
    assert "It lacks Outage" in guide.show_ours(walker, guide.show_violation(walker, [])["path"])["note"]


@pytest.mark.parametrize("name", ["three-faults", "v3-three-faults", "dynamic-three-faults", "store-all-faults"])
def test_every_step_is_explained_in_one_sentence(name: str) -> None:
    walker, path, choose = walker_of(name), list[str](), random.Random(1).choice
    while len(path) < 25 and (steps := walker.look(path)["steps"]):
        for step in steps:
            cause, _, effect = step["why"].partition(", so node" if "store" not in name else ", so client")
            assert len(cause.split()) > 2, step
            assert ". " not in step["why"], step
            assert bool(effect) == (step["worker"] is not None), step
        path.append(choose(steps)["label"])


def test_a_double_click_injects_no_fault(browser: Browser, server: Server) -> None:
    """The second click lands on a fault, as if that had moved under the pointer."""
    browser.look(1280, 800)
    visit(browser, server, "crash")
    address = browser.current_url
    box = browser.js("return document.querySelector('button.fault').getBoundingClientRect()")

    def click(count: int) -> None:
        for kind in "mousePressed", "mouseReleased":
            event = {"type": kind, "x": box["left"] + 20, "y": box["top"] + 20, "button": "left", "clickCount": count}
            browser.execute_cdp_cmd("Input.dispatchMouseEvent", event)

    click(2)
    assert browser.current_url == address
    click(1)
    settled(browser, 1)


def test_a_step_works_again_after_the_server_was_restarted(browser: Browser) -> None:
    with serving() as first:
        visit(browser, first, CONFIG)
    browser.find_element(By.CSS_SELECTOR, '[data-label="InitCounter 0"]').click()
    wait_until(browser, lambda: text_of(browser, "#said").startswith("The server has ended"))
    with serving(first.server_port):
        press(browser, "InitCounter 0", 1)
    browser.complaints()


def test_a_small_screen_shows_the_violation_and_the_focused_step(browser: Browser, server: Server) -> None:
    browser.look(400, 700)
    path = violating(CONFIG)
    visit(browser, server, CONFIG, path[:-1])
    browser.js("document.querySelector(arguments[0]).focus({preventScroll: true})", f'[data-label="{path[-1]}"]')
    browser.js("scrollTo(0, 2000)")
    type_keys(browser, "1")
    settled(browser, len(path))
    assert is_in_view(browser, "button.step:focus")
    browser.js("scrollBy(0, 600)")
    assert is_in_view(browser, "#said.bad")


def test_a_call_is_named_and_a_read_shows_its_value(browser: Browser, server: Server) -> None:
    visit(browser, server, "store-all-calls")
    names = [it.text for it in browser.find_elements(By.CSS_SELECTOR, ".card:first-child button strong")]
    assert len(set(names)) == len(names)
    assert "add('1')" in names
    path = of_node_0("StartSet Look Create Confirm StartGet Get")
    visit(browser, server, "register-stale", path)
    assert re.search(r"get_state\(\) has returned the state 0\.\d\.-$", text_of(browser, ".card .reason"))


@pytest.mark.parametrize("before", [[], ["InitCounter 1"]])
def test_a_node_with_both_places_is_a_violation(browser: Browser, server: Server, before: list[str]) -> None:
    opening = "InitCounter Create ReadCounter Bump MakeDirectory Publish"
    path = [*before, *of_node_0(f"{opening} JoinRead LoseReply Join JoinRead Join")]
    visit(browser, server, CONFIG, path)
    assert text_of(browser, "#properties .bad summary") == f"OneSlotEach violated at step {len(path)}"


def test_a_leader_that_admits_two_nodes_in_turn_violates_nothing() -> None:
    walker, path = walker_of("crash", "N=3", "Min=3", "Max=3"), list[str]()
    while steps := [it for it in walker.look(path)["steps"] if it["kind"] == "step"]:
        path.append(steps[0]["label"])
    assert path.count("Join 0") == 2
    assert [it["name"] for it in walker.look(path)["properties"] if it["first"] is not None] == []


def test_the_configurations_own_property_is_shown(browser: Browser, server: Server) -> None:
    visit(browser, server, "reach-final", ordinary_steps("reach-final"))
    assert text_of(browser, "#properties .bad summary").startswith("NeverFinal violated at step")
    visit(browser, server, "dead-participant-upstream")
    assert text_of(browser, "#properties .unchecked summary").startswith("EventuallyFree not checked here")
    assert text_of(browser, "#broken").endswith("hold so far, 1 not checked here")


def test_a_violation_stays_marked_when_a_later_state_is_right(browser: Browser, server: Server) -> None:
    path = [*violating(CONFIG), "LoseRun"]
    visit(browser, server, f"{CONFIG}&set=LostRuns=1", path)
    assert text_of(browser, "#properties .bad summary").startswith(
        f"FinalAllConfirmed violated at step {len(path) - 1}"
    )
    assert text_of(browser, "#broken") == "1 violated"


def test_the_page_says_why_no_step_is_left(browser: Browser, server: Server) -> None:
    path = [*of_node_0("InitCounter LoseReply Create Read"), "InitCounter 1", "Create 1", "Read 1"]
    visit(browser, server, CONFIG, path[:-1])
    assert text_of(browser, "#end") == ""
    press(browser, path[-1], len(path))
    assert re.match(r"No step is left: .* Used up: LostReplies=1\. .*Expiries=0", text_of(browser, "#end"))


def test_the_page_explains_the_run_that_was_taken(browser: Browser, server: Server) -> None:
    visit(browser, server, CONFIG, of_node_0("InitCounter Create ReadCounter LoseReply Bump"))
    assert text_of(browser, ".card .reason") == "has failed with an exception"
    assert text_of(browser, ".card .recalled").startswith("Step 5, Bump 0: ")
    assert re.fullmatch(r"Step 4, LoseReply 0: .*\n.* \(lost\)", text_of(browser, "#taken .fault"))


def test_no_description_leans_on_the_one_before_it() -> None:
    assert [config.name for config in load_manifest() if config.about.startswith("The same")] == []


@pytest.mark.parametrize(("name", "result"), [("store-calls", "returns"), ("register-lost-reply", "has returned")])
def test_a_client_makes_a_call(browser: Browser, server: Server, name: str, result: str) -> None:
    visit(browser, server, name)
    assert text_of(browser, ".card h2").startswith("Client 0")
    for steps in 1, 2:
        type_keys(browser, "1")
        settled(browser, steps)
    assert text_of(browser, ".card .reason").startswith("idle")
    assert result in text_of(browser, ".card .reason")
    assert browser.js("return document.querySelectorAll('#drawing .fault').length") == 0


def test_an_address_is_a_link_to_the_same_run(browser: Browser, server: Server, tmp_path: Path) -> None:
    """The server was started for another configuration, and the link is on another site."""
    link = f"http://localhost:{server.server_port}/?model=crash&set=N=3#{quote(json.dumps(['Crash 2']))}"
    (tmp_path / "notes.html").write_text(f'<a href="{link}">the run</a>')
    browser.get((tmp_path / "notes.html").as_uri())
    browser.find_element(By.TAG_NAME, "a").click()
    settled(browser, 1)
    assert (text_of(browser, "#name"), text_of(browser, "#set")) == ("crash", "Changed here: N=3.")
    browser.get(f"http://127.0.0.1:{server.server_port}/")
    settled(browser, 0)
    assert browser.current_url.endswith(f"/?model={CONFIG}&set=Crashes=1")


def test_a_server_takes_the_same_port_again_unless_that_is_in_use() -> None:
    with Server("crash") as first, Server("crash", port=first.server_port) as second:
        assert second.server_port != first.server_port
    with Server("crash", port=first.server_port) as third:
        assert third.start == first.start


def test_the_keyboard_keeps_the_run_and_the_diagram_shows_its_end(browser: Browser, server: Server) -> None:
    browser.look(1280)
    visit(browser, server, CONFIG, violating(CONFIG)[:21])
    last, box = (
        browser.js("return [...document.querySelectorAll(arguments[0])].at(-1).getBoundingClientRect()", selector)
        for selector in ("#drawing .number", "#drawing")
    )
    assert box["top"] < last["top"] < last["bottom"] < box["bottom"]
    assert browser.js("const box = document.getElementById('drawing'); return box.scrollWidth <= box.clientWidth")
    address = browser.current_url
    type_keys(browser, Keys.TAB, Keys.ENTER)
    assert (browser.switch_to.active_element.get_attribute("id"), browser.current_url) == ("workers", address)
    browser.find_element(By.ID, "back").send_keys(Keys.ENTER)
    settled(browser, 20)
    type_keys(browser, Keys.ENTER, Keys.ENTER)
    settled(browser, 18)


@pytest.mark.parametrize("key", ["1", Keys.ENTER], ids=["digit", "enter"])
def test_a_repeated_key_injects_no_fault(browser: Browser, server: Server, key: str) -> None:
    path = ordinary_steps("crash")
    visit(browser, server, "crash", path[:-2])
    press(browser, path[-2], len(path) - 1)
    type_keys(browser, key)
    settled(browser, len(path))
    address = browser.current_url
    type_keys(browser, key, key)
    assert browser.current_url == address
    assert text_of(browser, "#end").startswith("No ordinary step is left")
    assert text_of(browser, "button.fault").startswith("Crash")


@cache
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


@pytest.mark.parametrize(("width", "dark"), [(360, False), (1600, True)])
def test_the_page_fits_the_screen_and_has_enough_contrast(
    browser: Browser, server: Server, width: int, dark: bool
) -> None:
    browser.look(width, dark=dark)
    visit(browser, server, f"{CONFIG}&set=Crashes=1", ["InitCounter 0", "Create 0", "Crash 0"])
    assert browser.js("return document.documentElement.scrollWidth") <= width
    assert browser.js(FAINT) == []


def test_each_step_has_a_name_of_its_own_and_says_why(server: Server) -> None:
    found = state(server, "InitCounter 0", "Create 0")
    labels = [step["label"] for step in found["steps"]]
    assert len(labels) == len(set(labels))
    by_label = {step["label"]: step for step in found["steps"]}
    assert by_label["ReadCounter 0"]["why"] == "The reply is “0”, so node 0 is now taking the next version number."
    assert by_label["Crash 1"]["why"] == "The node's process dies, so node 1 has crashed."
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
    status, text = ask(server, f"/state?model={CONFIG}&path={quote(path)}")
    assert status == 400
    assert "\n" not in text
    assert ask(server, "/../main.py")[0] == 404
    assert ask(server, "http://[::1/", Host=f"localhost:{server.server_port}")[0] == 404


@pytest.mark.parametrize("query", ["", "model=nowhere", "model=job-crash", "model=crash&set=N=x"])
def test_an_invalid_configuration_gets_a_one_line_error(server: Server, query: str) -> None:
    status, text = ask(server, f"/state?{query}")
    assert (status, "\n" in text) == (400, False)


def test_the_command_serves_until_it_is_interrupted() -> None:
    command = Path(sys.executable).with_name("rallypoint")
    with subprocess.Popen([command, "explore", "crash", "--serve"], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert re.match(r"http://127.0.0.1:\d+/\?model=crash ", line)
        process.send_signal(signal.SIGINT)
        assert process.wait(120) == 0


def test_the_server_ends_after_an_hour_without_a_request(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(explore_page, "IDLE", 0.0)
    assert main(["explore", "v3-crash", "--serve"]) == 0
    assert "after an hour without a request" in capsys.readouterr().out


def test_a_copied_path_is_replayed_on_a_real_etcd(
    browser: Browser, server: Server, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (entry,) = select(load_manifest(), ["lost-reply"])
    walker, path = Walker(entry, ["Crashes=1"]), list[str]()
    for worker, steps in ((0, 8), (1, 2), (0, 1)):
        for _ in range(steps):
            own = [one for one in walker.look(path)["steps"] if one["worker"] == worker]
            path.append(next(one["label"] for one in own if one["kind"] == "step"))
    path += ["LoseReply 0", "Crash 1"]
    visit(browser, server, "lost-reply&set=Crashes=1", path)
    assert "rallypoint replay path.json" in text_of(browser, "#share")
    browser.set_permissions("clipboard-read", "granted")
    browser.find_element(By.ID, "copy").click()
    wait_until(browser, lambda: text_of(browser, "#copy") == "Copied")
    file = tmp_path / "path.json"
    file.write_text(browser.js("return navigator.clipboard.readText()"), encoding="utf-8")
    assert main(["replay", str(file)]) == 0
    assert f"holds: 1 walk, {len(path)} steps" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ({"model": "crash", "set": [], "path": ["Fly 0"]}, "step 1 cannot be 'Fly 0'"),
        ({"model": "crash", "set": ["N=x"], "path": []}, "a whole number"),
        ({"model": "nowhere", "set": [], "path": []}, "nowhere"),
        ({"model": "crash", "path": []}, "set: this field is missing"),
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


@pytest.mark.parametrize("arguments", [[], ["crash", "expiry"], ["job-crash"]])
def test_what_cannot_be_served_is_one_line(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["explore", *arguments, "--serve"]) == 2
    assert capsys.readouterr().err.count("\n") == 1
