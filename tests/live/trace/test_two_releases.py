"""In a run of several releases, both validators judge each node by the rules of its own release."""

from pathlib import Path

import pytest

from rallypoint.live.traces.files import read_runs
from rallypoint.live.traces.validation import judge_runs
from rallypoint.model.verdicts import HOLDS, VIOLATED

pytestmark = pytest.mark.ci

STORED = Path(__file__).parent / "two_releases"
"""Two nodes form two rounds. That of 0.5.0 gets no reply to its first reservation, and gives the next one a number."""

UNNUMBERED = {r", \"serial\": 1": ""}
UNCONDITIONAL = {'"Register","request":{"is":"Create"': '"Register","request":{"is":"Put"'}
WITHOUT_SWITCHES = {',"keep_alive_created":true,"unique_placeholders":true': ""}
CASES = {
    "as recorded": ("0.5.0", {}, HOLDS),
    "a later node repeats its reservation": ("0.5.0", UNNUMBERED, VIOLATED),
    "an earlier node repeats its reservation": ("0.5.0", UNNUMBERED | WITHOUT_SWITCHES, HOLDS),
    "a later node registers without a condition": ("0.5.0", UNCONDITIONAL, VIOLATED),
    "an earlier node registers without a condition": ("0.4.0", UNCONDITIONAL, HOLDS),
}


def edited_run(folder, release, edits):
    folder.mkdir()
    for stored in STORED.iterdir():
        text = stored.read_text()
        for old, new in edits.items() if stored.stem == release else ():
            assert old in text
            text = text.replace(old, new)
        (folder / stored.name).write_text(text)
    [run] = read_runs([folder])
    return run.judged_by("recorded")


def test_an_earlier_node_neither_excuses_a_later_one_nor_gets_it_blamed(tmp_path):
    judged = judge_runs([edited_run(tmp_path / name, release, edits) for name, (release, edits, _) in CASES.items()])
    verdicts = {name: (one.model.verdict, one.tlc.verdict) for name, one in zip(CASES, judged, strict=True)}
    assert verdicts == {name: (verdict, verdict) for name, (_, _, verdict) in CASES.items()}
