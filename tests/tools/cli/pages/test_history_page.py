"""The page of a job's history, in a real browser."""

import time

import pytest
from browsing import FAINT
from histories import BEGAN, Agent, write_end, write_long_job, write_round, write_short_job

from rallypoint.cli.main import main

pytestmark = pytest.mark.ci
MESSAGE = """a worker failed on gpu2: <img src=x onerror="document.title='run'"></td><script>alert(1)</script>"""


def open_page(browser, folder):
    assert main(["status", str(folder), "--html", str(folder / "page.html")]) == 0
    browser.complaints()
    browser.get((folder / "page.html").as_uri())


def test_a_workers_message_stays_text_and_the_bars_are_to_scale(browser, tmp_path):
    write_short_job([tmp_path], cause=MESSAGE)
    browser.look(1280)
    open_page(browser, tmp_path)
    assert MESSAGE in browser.js("return document.body.innerText")
    assert (browser.js("return document.querySelectorAll('img, script').length"), browser.complaints()) == (0, [])
    shares = browser.js("""
        return Object.fromEntries([...document.querySelectorAll('.row:not(.labels)')].map(row => [
            row.firstChild.textContent,
            [...row.querySelectorAll(".training")].reduce((sum, bar) => sum + bar.offsetWidth, 0)
                / row.lastChild.offsetWidth,
        ]))""")
    assert shares == pytest.approx({"job": 0.94, "gpu1": 0.94, "gpu2": 0.46, "gpu3": 0.48}, abs=0.01)


def test_a_long_history_fits_every_screen_and_can_be_read(browser, tmp_path):
    write_long_job(tmp_path, hosts=60, rounds=40)
    open_page(browser, tmp_path)
    for width, dark in ((360, False), (1280, True)):
        browser.look(width, dark=dark)
        assert browser.js("return document.documentElement.scrollWidth") <= width
        assert browser.js(
            "return [...document.querySelectorAll('th, td')].every(it => it.scrollWidth <= it.clientWidth)"
        )
        assert browser.js(FAINT) == []


def test_the_text_has_the_times_of_failures_and_of_progress_and_names_other_jobs(browser, tmp_path):
    def date(seconds):
        return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(BEGAN + seconds))

    earlier = [Agent(tmp_path, "gpu1", -500, run_id="earlier")]
    write_round(earlier, 1, -490, job="older")
    write_end(earlier, -400, job="older")
    agent = Agent(tmp_path, "gpu1")
    write_round([agent], 1, 10)
    write_round([agent], 2, 500, cause="a worker hung on gpu1", failed=("gpu1", "hung"), survivors=[agent])
    agent.write(700, "stall", round=2, is_seen=False)
    failures = [{"host": "gpu1", "node": "gpu1", "kind": "failed"}]
    agent.write(710, "end", job="job", outcome="failed", summary="it has failed", is_member=True, failures=failures)
    open_page(browser, tmp_path)
    text = browser.js("return document.body.innerText")
    assert f"a worker hung on gpu1\nat {date(490)}" in text
    assert f"Last failure: {date(700)}" in text
    assert f"Last progress: {date(520)} or later" in text
    assert "Other jobs in this history, which --run-id selects: older (run “earlier”" in text
