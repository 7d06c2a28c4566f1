"""``rallypoint replay`` repeats a schedule with the same verdict, and refuses an invalid file in one line."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from samples import slow_except

from rallypoint.cli.main import main

# As release fe4b8a2 has printed them.
JOB = (
    '{"min_workers": 2, "max_workers": 3, "entries": [{"gap": 0, "kill": null}, {"gap": 3, "kill": null}, '
    '{"gap": 8, "kill": {"moment": "grouped", "count": 1}}], "last_call": 1, "fault": null, "api": "v2"}'
)
STEPS = (
    '{"min_workers": 1, "max_workers": 2, "members": 1, "fault": null, "steps": ["start ours", "lose_reply 0 2", '
    '"advance 0 end", "start ours", "restart_etcd", "kill 0", "start ours"]}'
)


def _file(folder: Path, text: str) -> str:
    file = folder / "schedule.json"
    file.write_text(text, encoding="utf-8")
    return str(file)


@pytest.mark.ci
@pytest.mark.parametrize("text", slow_except([JOB, JOB.replace("v2", "v3"), STEPS], JOB), ids=["v2", "v3", "steps"])
def test_a_saved_schedule_holds(text: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    report = tmp_path / "report.json"
    assert main(["replay", _file(tmp_path, text), "--json", str(report)]) == 0
    assert "3 processes, 1 kill," in capsys.readouterr().out
    found = json.loads(report.read_text(encoding="utf-8"))
    assert (found["verdict"], found["examples"], found["processes"], found["kills"]) == ("holds", 1, 3, 1)
    assert found["groups_formed"] == found["counts"]["groups"] >= 2
    assert found["counts"].get("restarts", 0) == text.count("restart")
    assert found.keys() >= {"requests_replayed", "expiries", "seconds", "failure", "finding"}
    assert found["schedule"] == json.loads(text)


@pytest.mark.slow
def test_a_planted_wrong_rank_is_violated_every_time(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = _file(tmp_path, JOB.replace('"fault": null', '"fault": "rank_always_zero"'))
    for _ in range(2):
        assert main(["replay", file]) == 1
        assert "RankUnique: expected unique ranks" in capsys.readouterr().out


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[" * 100_000,
        " " * (1 << 20) + "{}",
        JOB.replace('"min_workers": 2', '"min_workers": 1.5'),
        JOB.replace('"gap": 3', '"gap": true'),
        JOB.replace('"fault": null', '"fault": "unheard of"'),
        "[]",
        "7",
        '{"min_workers": 1}',
        JOB.replace("grouped", "sometime"),
        JOB.replace('"count": 1', '"count": 0'),
        JOB.replace('"min_workers": 2', '"min_workers": 4'),
        JOB.replace('"gap"', '"gapp"'),
        JOB.replace('"v2"', "[]"),
        STEPS.replace("{", '{"backend": "zookeeper", '),
        STEPS.replace("{", '{"backend": "rallypoint-etcd3", ').replace("ours", "upstream"),
    ],
    ids=lambda text: str(len(text)),
)
def test_a_bad_file_is_one_line(text: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["replay", _file(tmp_path, text)]) == 2
    assert len(capsys.readouterr().err.splitlines()) == 1
