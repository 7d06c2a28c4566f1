"""A protocol in which a node gives up, or in which a call never ends, violates a property."""

from __future__ import annotations

import shutil
from dataclasses import replace

import pytest
from samples import slow_except

from rallypoint.tla import find_files
from rallypoint.tla.tools import tlc
from rallypoint.tla.tools.manifest import load_manifest, select

pytestmark = pytest.mark.ci

MISTAKES = {
    # Each configuration has an operator, the definition that replaces it, and the property that must then be violated.
    "lost-reply": ("Overtaken", 'Wrong(x) == Idle(x, "timed_out")', "StopHasCause"),
    "expiry": ("Overtaken", 'Wrong(x) == Idle(x, "fatal")', "StopHasCause"),
    "v3-lost-lease": (
        "SeeLeaseLost",
        'Wrong(i) == LeaseLost(w[i]) /\\ Become(i, Leaving(w[i], "timed_out")) /\\ Quietly /\\ UNCHANGED left',
        "StopHasCause",
    ),
    "dynamic-meeting-again": ("MeetingAgain", 'Wrong(x) == Withdrawing(x, NoView, "overruled")', "StopHasCause"),
    "register-vanished": ("Lost", 'Wrong(x) == Ended(x, "unknown", x.token)', "StopHasCause"),
    "register-live": ("Refused", "Wrong(x) == x", "EventuallyReturns"),
    "late-node": ("ToAnnounce", 'Wrong(x) == "wait"', "EventuallyTold"),
    "store-calls": ("Conclude", 'Wrong(x, index, fence) == Ended(x, "timed out")', "StopHasCause"),
}


@pytest.mark.parametrize("name", slow_except(MISTAKES, "lost-reply", "register-live"))
def test_tlc_objects_to_the_mistake(name, tmp_path):
    [config] = select(load_manifest(), [name])
    operator, definition, violated = MISTAKES[name]
    for file in find_files("*.tla"):
        shutil.copy(file, tmp_path)
    text = f"---- MODULE Mistaken ----\nEXTENDS {config.module}\n{definition}\n====\n"
    (tmp_path / "Mistaken.tla").write_text(text, encoding="utf-8")
    wrong = replace(config, spec_dir=tmp_path, module="Mistaken", replaced={operator: "Wrong"}, refines="")
    assert wrong.violated(tlc.run(replace(wrong.job(), coverage=False))) == violated
