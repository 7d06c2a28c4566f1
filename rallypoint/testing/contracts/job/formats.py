"""What is accepted as options, as stored text, as the same command, and as a trace of the machine."""

from __future__ import annotations

import json
from datetime import datetime, timedelta, timezone
from typing import Any

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.job import codec, identity, limits
from rallypoint.model.job.events import Began
from rallypoint.model.job.identity import Launch
from rallypoint.model.job.launch_time import remove_launch_time
from rallypoint.model.job.machine import actions as do
from rallypoint.model.job.machine import events, life, phases, recording
from rallypoint.model.job.machine.state import Ready
from rallypoint.model.job.machine.values import Link
from rallypoint.model.job.record import Label, Member
from rallypoint.model.job.roster import Roster
from rallypoint.model.job.rules import Rules
from rallypoint.testing.contracts.contract import for_all
from rallypoint.testing.contracts.job.scripted import LIMITS, MEMBER_IDS, OUTAGE, RECORD, ROSTER, make_node

NOW = datetime(2031, 3, 30, 23, 59, 41, 123456, timezone(timedelta(hours=8)))


@for_all(low=range(4), high=range(1, 5), unit=(0, 1, 2))
def the_bounds_of_a_job_are_ordered_multiples_of_its_unit(low: int, high: int, unit: int) -> None:
    sizes = range(unit, 5, unit) if unit else ()
    is_valid = low <= high and low in sizes and high in sizes
    try:
        rules = Rules(low, high, unit)
    except ValueError:
        assert not is_valid
    else:
        assert is_valid
        assert {rules.round_size(available) for available in range(low, 9)} == set(range(low, high + 1, unit))


@for_all(field=("node", "max_restarts", "lifetime"), value=("text", 3, 2.5, None, [], True))
def a_stored_value_of_the_wrong_type_is_an_error(field: str, value: object, has_later_field: bool) -> None:
    """A whole number passes as seconds, and the fields of a later release are ignored."""
    written = {**Member("", "", "")._asdict(), field: value}
    text = json.dumps([[[*written.values(), *(["later"] if has_later_field else [])]]]).encode()
    is_valid = type(value) in {"node": (str,), "max_restarts": (int,), "lifetime": (int, float)}[field]
    try:
        assert (codec.decode(Roster, text).members[0]._asdict(), is_valid) == (written, True)
    except BrokenDocumentError:
        assert not is_valid


@for_all(difference=("none", "address", "text", "text beside an address"), earlier=("none", "one", "both"))
def a_memory_address_in_a_command_is_no_difference(difference: str, earlier: str, came_late: bool) -> None:
    """Members of an earlier release have no digests without the address, so any word with an address may differ."""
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
    is_unprovable = came_late and has_address and earlier != "none"
    assert bool(identity.why_another_job(mine, launches, came_late=came_late, ran_before=False)) == (
        differs or is_unprovable
    )


@for_all(nodes=(1, 20, 21, 100, 10_000))
def all_members_can_read_a_signal_before_it_is_due(nodes: int, is_notified: bool) -> None:
    lead_s = LIMITS.signal_lead_s(nodes, is_notified=is_notified)
    assert 0 < lead_s <= (0.2 if nodes <= 20 else LIMITS.announce_s)
    assert (lead_s < limits.poll_interval_s(nodes)) == is_notified or lead_s == LIMITS.announce_s
    delays = [limits.roll_call_delay_s(rank, nodes) for rank in range(min(nodes, 3))]
    assert delays[0] == 0
    assert delays == sorted(set(delays))


@for_all(stop_s=(0.0, 30.0, 100.0), health_check_s=(0.0, 50.0))
def the_limits_leave_time_for_a_stop_a_health_check_and_a_last_call(stop_s: float, health_check_s: float) -> None:
    options = {"join_s": 900.0, "last_call_s": 40.0, "heartbeat_s": 9.0, "barrier_s": 300.0, "outage_s": 120.0}
    options |= {"stop_s": stop_s, "health_check_s": health_check_s}
    usual, patient = (limits.compute_limits(**options, is_outage_timeout_set=is_set) for is_set in (False, True))
    assert (usual.max_outage_s, patient.max_outage_s, usual.save_s) == (900, 120 + 900, 450)
    assert usual.survivors_s > stop_s + health_check_s + 40
    assert usual.rejoin_s([Member("", "", "", stop_timeout=stop_s)], 2.0) == stop_s + 10 + health_check_s + 2
    assert usual.lifetime_s > usual.kill_s


@for_all(flaw=("none", "reason", "phase", "checksum", "event"), line=(0, 2))
def a_recorded_run_replays_unless_it_was_altered(flaw: str, line: int, is_reachable: bool) -> None:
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
    assert steps[0].actions == ("ReadRecord",)
    flaws: dict[str, Any] = {"reason": "other", "phase": "Exited", "checksum": 0, "event": {"Woken": []}}
    steps[line] = steps[line]._replace(**{name: value for name, value in flaws.items() if name == flaw})
    try:
        replayed = list(recording.replay(Began(recording.VERSION, recording.to_json(setup)), enumerate(steps)))
    except recording.ReplayError as error:
        assert flaw not in ("none", "reason")
        replayed, message = results, str(error)
        assert message.startswith(f"line {line}:")
    else:
        assert flaw in ("none", "reason")
    assert replayed == results


@for_all(action=(do.AwaitNews(1.0), do.ReadMembership(), do.ReadRecord()))
def only_a_poll_that_changes_nothing_is_left_out_of_a_trace(action: do.Action, has_changed: bool) -> None:
    last = Ready(phases.Joining(), make_node())
    ready = Ready(phases.Joining(attempts=int(has_changed)), last.node, (action,))
    assert recording.is_idle_poll(last, ready) == (action != do.ReadRecord() and not has_changed)


@for_all(hostname=("gpu1", "[fd00::1]", "[1]", "rack[a]"), pid=("", "7"))
def a_label_is_stored_as_all_releases_do(hostname: str, pid: str) -> None:
    stored = Label(hostname, pid).encode()
    assert stored == (f"{hostname}[7]" if pid else hostname)
    assert Label.decode(stored) == (hostname, pid)


@for_all(
    form=["%H.%M.%S", "%H:%M", "%Y%m%d_%H%M%S", "%F", "%FT%T", "unix", "%b%d_%H-%M-%S", "%m%d-%H%M", "%y%m%d%H%M%S.%f"],
    age=[timedelta(0), timedelta(minutes=15), timedelta(days=3, minutes=16)],
)
def only_the_time_of_the_launch_is_removed_from_a_command(form: str, age: timedelta, is_utc: bool) -> None:
    moment = (NOW - age).astimezone(timezone.utc if is_utc else NOW.tzinfo)
    text = str(int(moment.timestamp())) if form == "unix" else moment.strftime(form)
    kept = ["train", "--seed=2359", "--steps=235941", "--day=2030-01-01"]
    words = remove_launch_time([*kept, f"--dir=run_{text}/logs"], NOW)
    assert words == [*kept, f"--dir=run_{text if age.days else '<time>'}/logs"]
