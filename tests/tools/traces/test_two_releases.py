"""In a run of several releases, both validators apply to each node the rules of its own release.

In the stored run, one node of 0.4.0 and two of 0.5.0 form two rounds. The node "reserving" gets no reply to its first
reservation, and gives the next one a number. The node "registering" gets no reply when it registers, nor when it first
says that it is ready.
"""

import re
from pathlib import Path

import pytest

from rallypoint.model.verdicts import HOLDS, VIOLATED
from rallypoint.testing.traces.files import read_runs
from rallypoint.testing.traces.validation import judge_runs

pytestmark = pytest.mark.ci

STORED = Path(__file__).parent / "two_releases"

UNNUMBERED = {r", \"serial\": 1": ""}
UNCONDITIONAL = {'"Register","request":{"is":"Create"': '"Register","request":{"is":"Put"'}
WITHOUT_SWITCHES = {',"keep_alive_created":true,"unique_placeholders":true': ""}
RECOVERING = {'"unique_placeholders":true': '"unique_placeholders":true,"rank_recovered":true'}
READY_TWICE = {
    '"Failed","code":101,"index":126,"value":"ready"},"index":126': '"Done","value":"ready","index":0},"index":128'
}
CASES = {
    "no node is at fault": ("reserving", {}, HOLDS),
    "one node is of a third release": ("reserving", RECOVERING, HOLDS),
    "a later node repeats its reservation": ("reserving", UNNUMBERED, VIOLATED),
    "an earlier node repeats its reservation": ("reserving", UNNUMBERED | WITHOUT_SWITCHES, HOLDS),
    "a later node registers without a condition": ("reserving", UNCONDITIONAL, VIOLATED),
    "an earlier node registers without a condition": ("earlier", UNCONDITIONAL, HOLDS),
    "a later node's late registration erases its mark": ("registering", READY_TWICE, VIOLATED),
}


def leave_room_for_two_writes(text, after):
    return re.sub(r'(?<="index":)\d+', lambda index: str(int(index[0]) + 2 * (int(index[0]) > after)), text)


def edited_run(folder, node, edits):
    folder.mkdir()
    for stored in STORED.iterdir():
        text = leave_room_for_two_writes(stored.read_text(), after=126)
        for old, new in edits.items() if stored.stem == node else ():
            assert old in text
            text = text.replace(old, new)
        (folder / stored.name).write_text(text)
    [run] = read_runs([folder])
    return run.judged_by("recorded")


def test_an_earlier_node_neither_excuses_a_later_one_nor_gets_it_blamed(tmp_path):
    judged = judge_runs([edited_run(tmp_path / name, node, edits) for name, (node, edits, _) in CASES.items()])
    verdicts = {name: (one.model.verdict, one.tlc.verdict) for name, one in zip(CASES, judged, strict=True)}
    assert verdicts == {name: (verdict, verdict) for name, (_, _, verdict) in CASES.items()}
