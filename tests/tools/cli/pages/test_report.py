"""The page of ``rallypoint check --html``, in a real browser."""

from __future__ import annotations

import socket
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from browsing import FAINT, Browser
from samples import slow_except
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.wait import WebDriverWait
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.cli.check import command as check
from rallypoint.cli.check import parts
from rallypoint.cli.check.command import BOUNDARY
from rallypoint.cli.check.report import page, plots
from rallypoint.cli.check.rows import Row, Seen
from rallypoint.cli.main import main
from rallypoint.cli.shared import spaces
from rallypoint.impl.core.trace import TRACE_VARIABLE
from rallypoint.impl.etcd_rendezvous import create_etcd3_handler, create_rdzv_handler
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.testing.traces.files import read_runs
from rallypoint.testing.traces.recorded import InjectedEvent, RecordedRun
from rallypoint.tla.tools.manifest import load_manifest, select

pytestmark = pytest.mark.ci
NAMES = ["crash", "closing-upstream"]
HOST = socket.gethostname()


def live_run(create, server: EtcdServer, traces: Path) -> RecordedRun:
    """One node, whose name contains that of the host, joins a round on a real etcd and is then killed."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(TRACE_VARIABLE, str(traces))
        handler = create(RendezvousParameters("x", server.get_endpoint(), "pages", 1, 1, local_addr="::1"))
    handler.next_rendezvous()
    [run] = read_runs([traces])
    handler._rdzv_impl.leave()
    return RecordedRun(
        "{}", run.rules, ("node 0",), (*run.histories,), (InjectedEvent("killed", "node 0", (99,)),), None
    )


@pytest.fixture(scope="module")
def report(tmp_path_factory: pytest.TempPathFactory, etcd_server: EtcdServer, etcd3_server: EtcdServer) -> Path:
    """A page with something in every part; one claim does not hold."""
    seen = Seen([spaces.explore(config) for config in select(load_manifest(), NAMES)])
    for create, server in (create_rdzv_handler, etcd_server), (create_etcd3_handler, etcd3_server):
        seen.runs.append(live_run(create, server, tmp_path_factory.mktemp("traces")))
    rows = [
        Row("model", "crash: 14 invariants", "275 states", "holds", 0.1),
        Row("live", "jobs <script>", "", "harness failed", 1.0, f"{Path.cwd()}/x on {HOST}: gone"),
    ]
    folder = tmp_path_factory.mktemp("report")
    text = page(rows, dict(BOUNDARY), {"java": "25"}, seen)
    (folder / "report.html").write_text(text, encoding="utf-8")
    return folder / "report.html"


@pytest.fixture
def shown(browser: Browser, report: Path) -> Callable[[str], Browser]:
    """Loads the page anew, at a place in it."""

    def show(place: str = "") -> Browser:
        browser.get("about:blank")
        browser.get(report.as_uri() + place)
        return browser

    return show


def test_the_report_is_self_contained_and_names_no_host_or_folder(
    shown: Callable[[str], Browser], report: Path
) -> None:
    browser = shown("")
    browser.look(1280)
    assert browser.title == "rallypoint check: 1 of 2 hold, 1 harness failed"
    assert browser.find_element(By.TAG_NAME, "h1").text == "1 of 2 hold, 1 harness failed"
    results = browser.find_element(By.CSS_SELECTOR, "h1 + [aria-label=Results]")
    assert "dynamic rendezvous" in results.text
    assert "harness failed 1 of 1" in results.text
    assert browser.js("return performance.getEntriesByType('resource').map(one => one.name)") == []
    dead = "return [...document.links].map(a => a.hash.slice(1)).filter(id => !document.getElementById(id))"
    assert browser.js(dead) == []
    ids = browser.js("return [...document.querySelectorAll('[id]')].map(one => one.id)")
    assert len(ids) == len(set(ids))
    assert browser.complaints() == []
    assert len(browser.find_elements(By.CSS_SELECTOR, "#live svg.drawing")) == 2, "one over each API of etcd"
    text = report.read_text(encoding="utf-8")
    assert f"{HOST}-1" not in text
    assert "on HOST: gone" in text
    assert "If the reply to <code>set_state</code> is lost" in text
    assert str(Path.cwd()) not in text


@pytest.mark.parametrize("dark", slow_except([False, True], False))
@pytest.mark.parametrize("width", slow_except([360, 1600], 360))
def test_the_report_fits_the_screen_and_has_enough_contrast(
    shown: Callable[[str], Browser], width: int, dark: bool
) -> None:
    browser = shown("")
    browser.look(width, dark=dark)
    browser.js("document.querySelectorAll('.part, .item:first-of-type').forEach(one => { one.open = true })")
    assert browser.js("return document.documentElement.scrollWidth") <= width
    assert browser.js(FAINT) == []
    browser.js("document.documentElement.style.setProperty('--soft', '#777')")
    assert browser.js(FAINT), "the check of the contrast sees nothing"


def test_search_filter_and_links_open_what_is_folded(shown: Callable[[str], Browser]) -> None:
    browser = shown("#clause-H-RANKS")
    soon = WebDriverWait(browser, 120, 0.02).until  # the page acts on events
    browser.look(1280)
    clause = browser.find_element(By.ID, "clause-H-RANKS")
    link = clause.find_element(By.PARTIAL_LINK_TEXT, "document.py:join")
    browser.execute_script("arguments[0].scrollIntoView({block: 'center'})", link)  # the new width has moved it
    link.click()
    code = browser.find_element(By.ID, link.get_attribute("href").partition("#")[2])
    soon(lambda _: "def join(" in code.text)
    code.find_element(By.LINK_TEXT, "H-RANKS").click()
    soon(lambda _: browser.current_url.endswith("#clause-H-RANKS"))

    rows = "return [...document.querySelectorAll('[data-row]')].filter(one => one.checkVisibility()).length"
    browser.find_element(By.TAG_NAME, "body").send_keys("/")
    search = browser.switch_to.active_element
    search.send_keys("StartClosing")
    said = "return document.querySelector('#said').value"
    soon(lambda _: browser.js(said).endswith(" found"))
    assert browser.js(rows) == int(browser.js(said).split()[0])
    search.send_keys(Keys.ESCAPE)
    assert browser.js(said) == ""
    browser.find_element(By.ID, "only").send_keys(Keys.SPACE)
    assert browser.js(rows) == int(browser.js(said).split()[0]) == 1
    assert "harness failed" in browser.find_element(By.CSS_SELECTOR, "li.bad").text


def test_on_paper_the_tables_are_there_and_nothing_is_cut_off(shown: Callable[[str], Browser]) -> None:
    browser = shown("")
    browser.look(700)  # A4 less its margins
    browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"media": "print"})
    unfolded = "return [...document.querySelectorAll('.part[open]')].map(one => one.id)"
    before = browser.js(unfolded)
    browser.js("dispatchEvent(new Event('beforeprint'))")
    assert {"kills", "requirements"} <= set(browser.js(unfolded))
    assert {"code", "live"}.isdisjoint(browser.js(unfolded)), "hundreds of pages"
    assert browser.js("return document.documentElement.scrollWidth") <= 700
    browser.js("dispatchEvent(new Event('afterprint'))")
    assert browser.js(unfolded) == before
    browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"media": ""})


def test_the_report_can_be_used_with_the_keyboard_alone(shown: Callable[[str], Browser]) -> None:
    browser = shown("")
    browser.look(1280)
    browser.find_element(By.TAG_NAME, "body").send_keys(Keys.TAB)
    assert browser.switch_to.active_element.text == "To the claims"
    summary = browser.find_element(By.CSS_SELECTOR, "#counterexamples > summary")
    assert browser.js("return document.querySelector('#counterexamples').open") is False
    summary.send_keys(Keys.ENTER)
    assert browser.js("return document.querySelector('#counterexamples').open") is True
    assert browser.js("return document.querySelectorAll('#counterexamples svg.drawing').length") == 1


def test_the_plots_of_a_page_are_in_it(tmp_path: Path) -> None:
    (tmp_path / "drawn.svg").write_text("<svg/>", encoding="utf-8")
    (tmp_path / "page.md").write_text("# Speed\n\n![Seconds, by N](drawn.svg)\n", encoding="utf-8")
    assert list(plots(tmp_path / "page.md")) == [{"about": "Seconds, by N", "svg": "<svg/>"}]
    assert list(plots(tmp_path / "none.md")) == []


def test_what_a_part_cannot_use_is_one_line(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
    run, part = check.run_as_completed, partial(select, [], ["none"])
    monkeypatch.setattr(parts, "load_manifest", tuple)
    monkeypatch.setattr(check, "run_as_completed", lambda play, _, *limits, **groups: run(play, [part], *limits))
    assert main(["check"]) == 2
    [line] = [line for line in capfd.readouterr().err.splitlines() if not line.startswith("rallypoint check, after")]
    assert "no configuration 'none'" in line


def test_check_writes_the_report(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The parts that take minutes are left out, and so are the clauses, whose code is most of the page."""
    monkeypatch.setattr("rallypoint.cli.check.report.load_clauses", list)
    monkeypatch.setattr(parts, "load_manifest", lambda: select(load_manifest(), NAMES))
    monkeypatch.setattr("rallypoint.tla.tools.proof.PROOFS", {"meeting": "Meeting"})
    assert main(["check", "--only", "model", "--only", "proof", "--html", str(tmp_path / "report.html")]) == 0
    text = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert "All 4 claims hold" in text, "two of the model, two of the proof"
    assert "What a rendezvous is" in text
    assert 'id="run-closing-upstream-NoFatalRace"' in text
