"""Tests what is accepted as stored text, as the same command, and as a trace of the machine."""

from __future__ import annotations

import json
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest
from message_facts import mentions
from scripted_node import LIMITS, MEMBER_IDS, OUTAGE, RECORD, ROSTER, make_node

from rallypoint.model.agent.job import identity, limits
from rallypoint.model.agent.job.events import Began
from rallypoint.model.agent.job.identity import Launch
from rallypoint.model.agent.job.launch_time import LAUNCH_TIME_MINUTES, remove_launch_time
from rallypoint.model.agent.job.machine import events, life, recording
from rallypoint.model.agent.job.machine.values import Link
from rallypoint.model.agent.job.record import Member
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.core import codec
from rallypoint.model.core.labels import Label
from rallypoint.model.errors import BrokenDocumentError

NOW = datetime(2031, 3, 30, 23, 59, 41, 123456, timezone(timedelta(hours=8)))


@pytest.mark.parametrize("field", ["node", "max_restarts", "lifetime"])
@pytest.mark.parametrize("value", ["text", 3, 2.5, None, [], True])
@pytest.mark.parametrize("has_later_field", [False, True])
def test_a_stored_value_of_the_wrong_type_is_an_error(field, value, has_later_field):
    """A whole number passes as seconds, and unknown fields at the end are ignored."""
    written = {**Member("", "", "")._asdict(), field: value}
    text = json.dumps([[[*written.values(), *(["later"] if has_later_field else [])]]]).encode()
    is_valid = type(value) in {"node": (str,), "max_restarts": (int,), "lifetime": (int, float)}[field]
    try:
        assert (codec.decode(Roster, text).members[0]._asdict(), is_valid) == (written, True)
    except BrokenDocumentError:
        assert not is_valid


@pytest.mark.parametrize("difference", ["none", "address", "text", "text beside an address"])
@pytest.mark.parametrize("earlier", ["none", "one", "both"])
def test_a_memory_address_in_a_command_is_no_difference(difference, earlier):
    """A stored roster may have no digests without the address, so any word with an address may differ."""
    has_address = "address" in difference
    command, stable = ("train", "f at 1" if has_address else "f"), ("train", "f")
    members = [
        Launch("r", command, stable=() if is_earlier else stable)
        for is_earlier in (earlier != "none", earlier == "both")
    ]
    word = "g" if "text" in difference else "f"
    mine = Launch("r", ("train", f"{word} at 2" if has_address else word), stable=("train", word))
    launches = identity.merge_launches(members)
    differs = difference == "text" or (word == "g" and earlier == "none")
    assert identity.runs_other_command(mine, launches, is_relaunch=True) == differs
    assert bool(identity.why_another_job(mine, launches, came_late=False)) == differs


@pytest.mark.parametrize("nodes", [1, 100, 10_000])
@pytest.mark.parametrize("is_notified", [False, True])
def test_all_members_can_read_a_signal_before_it_is_due(nodes, is_notified):
    lead_s = LIMITS.signal_lead_s(nodes, is_notified=is_notified)
    assert 0 < lead_s <= LIMITS.announce_s
    assert is_notified or lead_s == LIMITS.announce_s or lead_s > limits.poll_interval_s(nodes)


def test_a_step_of_version_7_replays_although_its_link_and_its_setup_have_one_more_field():
    setup = make_node().setup
    last = life.begin(setup)
    ready = life.advance(last, events.Entered(), Link("id"), 0.0)
    step = recording.describe_step(last, events.Entered(), 0.0, ready)
    stored = step._replace(link={"Link": [*step.link["Link"], "the first job"]})
    stored_setup = recording.to_json(setup)
    stored_setup["Setup"].insert(15, True)
    assert list(recording.replay(Began(7, stored_setup), [(1, stored)])) == [(1, events.Entered(), ready)]


@pytest.mark.parametrize("flaw", ["none", "reason", "phase", "checksum", "event"])
@pytest.mark.parametrize("line", [0, 2])
@pytest.mark.parametrize("is_reachable", [False, True])
def test_a_recorded_run_replays_unless_it_was_altered(flaw, line, is_reachable):
    setup = make_node().setup
    found = events.RoundRead(RECORD, ROSTER, MEMBER_IDS) if is_reachable else events.Failed(OUTAGE)
    happened = [events.Entered(), events.RecordRead(RECORD, 1.0), events.ClosedRead(is_closed=False), found]
    last, steps, results = life.begin(setup), [], []
    for number, event in enumerate(happened):
        ready = life.advance(last, event, Link("id" if number else ""), number)
        step = recording.describe_step(last, event, number, ready)
        assert (step.link is not None, ready.node.link.node_id) == (number == 1, "id" if number else "")
        steps.append(step._replace(event=json.loads(json.dumps(step.event))))
        results.append((number, event, last := ready))
    flaws: dict[str, Any] = {"reason": "other", "phase": "Exited", "checksum": 0, "event": {"WaitEnded": [None]}}
    steps[line] = steps[line]._replace(**{name: value for name, value in flaws.items() if name == flaw})
    try:
        replayed = list(recording.replay(Began(recording.VERSION, recording.to_json(setup)), enumerate(steps)))
    except recording.ReplayError as error:
        assert flaw not in ("none", "reason")
        replayed, message = results, str(error)
        assert mentions(message, line)
    else:
        assert flaw in ("none", "reason")
    assert replayed == results


@pytest.mark.parametrize("hostname", ["gpu1", "[fd00::1]", "[1]", "rack[a]"])
@pytest.mark.parametrize("pid", ["", "7"])
def test_a_label_is_stored_as_all_releases_do(hostname, pid):
    stored = Label(hostname, pid).encode()
    assert stored == (f"{hostname}[7]" if pid else hostname)
    assert Label.decode(stored) == (hostname, pid)


@pytest.mark.parametrize(
    "form",
    ["%H.%M.%S", "%H:%M", "%Y%m%d_%H%M%S", "%F", "%FT%T", "unix", "%b%d_%H-%M-%S", "%m%d-%H%M", "%y%m%d%H%M%S.%f"],
)
@pytest.mark.parametrize(
    "age", [timedelta(0), timedelta(minutes=LAUNCH_TIME_MINUTES), timedelta(days=3, minutes=LAUNCH_TIME_MINUTES + 1)]
)
@pytest.mark.parametrize("is_utc", [False, True])
def test_only_the_time_of_the_launch_is_removed_from_a_command(form, age, is_utc):
    moment = (NOW - age).astimezone(timezone.utc if is_utc else NOW.tzinfo)
    text = str(int(moment.timestamp())) if form == "unix" else moment.strftime(form)
    kept = ["train", "--seed=2359", "--steps=235941", "--day=2030-01-01"]
    words = remove_launch_time([*kept, f"--dir=run_{text}/logs"], NOW)
    assert words == [*kept, f"--dir=run_{text if age.days else '<time>'}/logs"]


@pytest.mark.parametrize("is_set", [False, True])
def test_the_limits_leave_time_for_a_stop_a_health_check_and_a_last_call(is_set):
    options = {"join_s": 900.0, "last_call_s": 40.0, "heartbeat_s": 9.0, "barrier_s": 300.0, "outage_s": 120.0}
    found = limits.compute_limits(**options, stop_s=100.0, health_check_s=50.0, is_outage_timeout_set=is_set)
    assert found.survivors_s > 100 + 50 + 40
    assert found.rejoin_s([Member("", "", "", stop_timeout=100.0)], 0) > 100 + 50
    assert found.max_outage_s == (120 + 900 if is_set else 900)
