"""The state machines of the store and the backend can fail. To repeat a failure, paste its story into a test here."""

import pytest
from call_machines import BackendMachine, V2StoreMachine, V3StoreMachine
from call_promises import PROMISES, BrokenPromiseError
from call_stories import run_examples
from call_testbeds import SimulatedTestbed

from rallypoint.testing.handlers import promises

pytestmark = [pytest.mark.ci, pytest.mark.timeout(0)]
module = SimulatedTestbed.module


def test_a_planted_bug_is_found_and_its_story_is_short(monkeypatch):
    """A deletion leaves no tombstone, so a late creation succeeds."""
    rules = module("rallypoint.model.store.operation").Rules(tombstones=False)
    monkeypatch.setattr(module("rallypoint.impl.store.v2")._Requests, "rules", rules)
    with pytest.raises(BrokenPromiseError, match="calls_are_linearizable") as failure:
        run_examples(V2StoreMachine, 200)
    story = str(failure.value).partition("\n\n")[2]
    assert len(story.splitlines()) < 10
    with pytest.raises(BrokenPromiseError, match="calls_are_linearizable"):
        exec(story)


def test_a_backend_without_marks_is_found(monkeypatch):
    def create_equal_states():
        state = BackendMachine()
        state.etcd_starts(members=1, is_old=False, has_leftovers=False, losses="reset", timeout=60, seed=0)
        state.set_state(client="A", state=b"x", faults=["write: lost", "next: held for 2 steps"])
        state.pytorch_sets_state(state=b"x")
        state.teardown()

    create_equal_states()
    register = module("rallypoint.model.register.operation")
    monkeypatch.setattr(register, "HARDENED", register.Rules(marks=False))
    with pytest.raises(BrokenPromiseError, match="calls_are_linearizable"):
        create_equal_states()


def test_a_lost_creation_without_a_mark_is_not_confused_with_an_equal_state_of_an_earlier_run(monkeypatch):
    register = module("rallypoint.model.register.operation")
    monkeypatch.setattr(register, "HARDENED", register.Rules(marks=False))  # As on rallypoint-etcd-v2.
    state = BackendMachine()
    state.etcd_starts(members=1, is_old=False, has_leftovers=False, losses="reset", timeout=60, seed=0)
    state.set_state(client="A", state=b"x", faults=[])
    state.state_vanishes()
    state.set_state(client="B", state=b"x", faults=["write: passes", "write: lost"])  # It first removes an old key.
    state.teardown()


def test_a_client_that_takes_a_closed_connection_for_an_unsent_request_is_found(monkeypatch):
    def add():
        state = V2StoreMachine()
        state.etcd_starts(members=1, is_old=False, has_leftovers=False, losses="closed", timeout=60, seed=0)
        state.add(client="A", key="a", amount=1, faults=["write: reply lost"])
        state.teardown()

    add()
    connections = module("rallypoint.impl.transport.connections")
    either = connections.NotConnectedError | connections.ClosedWithoutReplyError
    monkeypatch.setattr(module("rallypoint.impl.transport.etcd_endpoints"), "NotConnectedError", either)
    with pytest.raises(BrokenPromiseError, match="calls_are_linearizable"):
        add()


def test_an_old_etcd_has_forgotten_its_first_event(monkeypatch):
    backends = module("rallypoint.impl.etcd_rendezvous_backend")
    key_history = backends.key_history
    monkeypatch.setattr(backends, "key_history", lambda http, key, _, deadline: key_history(http, key, 0, deadline))
    state = BackendMachine()
    state.etcd_starts(members=1, is_old=True, has_leftovers=False, losses="reset", timeout=60, seed=0)
    state.set_state(client="A", state=b"x", faults=["write: lost"])
    with pytest.raises(BrokenPromiseError, match="calls_survive_their_faults"):
        state.teardown()


def test_a_write_that_was_never_sent_to_an_advertised_member_is_not_in_doubt():
    state = BackendMachine()
    state.etcd_starts(3, is_old=False, has_leftovers=False, losses="reset", timeout=60, seed=0, one_endpoint=True)
    state.member_stalls(member=2, how="lags", seconds=400)
    state.get_state(client="C", faults=[])
    state.member_stalls(member=1, how="lags", seconds=40)
    state.connections_break()
    state.set_state(client="A", state=b"x", faults=[])
    state.pytorch_sets_state(state=b"x")
    state.last_call_is_made_again(client="C", faults=[])
    state.teardown()


def test_a_creation_may_raise_if_its_history_is_gone_although_another_one_follows_at_once():
    state = BackendMachine()
    state.etcd_starts(members=3, is_old=False, has_leftovers=False, losses="reset", timeout=60, seed=0, pause_s=1.5)
    state.pytorch_sets_state(state=b"y")
    state.state_vanishes()
    faults = ["write: held for 1 step", "next: held for 1 step", "next: history forgotten", "write: lost"]
    state.set_state(client="A", state=b"x", faults=faults)
    state.member_stalls(member=0, how="is down", seconds=400)
    state.pytorch_sets_state(state=b"y")
    state.teardown()
    assert [call.client for call in state.calls if call.error] == ["A"]


def test_the_first_reply_to_a_store_on_a_client_of_python_etcd_is_never_not_found():
    state = V2StoreMachine()
    state.etcd_starts(
        members=1, is_old=False, has_leftovers=False, losses="not found", timeout=60, seed=0, one_endpoint=True
    )
    state.set(client="C", key="a", value=b"2", faults=["next: reply lost"])
    state.teardown()
    assert not any(call.error for call in state.calls)


@pytest.mark.parametrize("outage_s", [1, 45])
def test_a_silent_watch_leaves_no_write_in_doubt(outage_s):
    state = V2StoreMachine()
    state.etcd_starts(members=1, is_old=False, has_leftovers=False, losses="silence", timeout=60, seed=0)
    state.set(client="B", key="a", value=b"1", faults=[])
    faults = ["write: reply lost", "next: held for 1 step", "watch: lost"]
    state.add(client="A", key="a", amount=1, faults=faults)
    state.ask("set", "a", b"7")
    state.ask("delete_key", "a")
    state.member_stalls(member=0, how="is down", seconds=outage_s)
    state.time_passes(seconds=400)
    state.teardown()
    assert [call.error for call in state.calls if call.client == "A"] == [None]


def test_a_deletion_during_an_outage_leaves_no_wait_without_its_key():
    state = V2StoreMachine()
    state.etcd_starts(members=1, is_old=False, has_leftovers=False, losses="reset", timeout=60, seed=0)
    state.wait(client="A", faults=[], keys=["a", "ab?", "", "c", "é %2F\n", "b", "ab?c"], seconds=8000)
    state.get(client="A", faults=[], key="")
    state.member_stalls(how="is down", member=0, seconds=400)
    state.delete_key(client="A", faults=[], key="")
    state.teardown()
    assert [call.error for call in state.calls if call.method == "wait"] == [None]


@pytest.mark.parametrize(("watch", "creations"), [([], 1), (["watch: reply lost", "next: held for 2 steps"], 2)])
def test_a_deleted_state_is_created_again_only_if_its_history_does_not_arrive(watch, creations):
    state = BackendMachine()
    state.etcd_starts(members=1, is_old=False, has_leftovers=False, losses="reset", timeout=60, seed=0, pause_s=1.5)
    state.set_state(client="A", state=b"z", faults=["write: reply lost", "next: held for 1 step", *watch])
    state.state_vanishes()
    state.teardown()
    assert len({call.result for call in state.calls if call.method == "get_state"} - {None}) == creations


def test_a_slow_read_does_not_extend_the_timeout_of_an_agents_writes():
    state = V2StoreMachine()
    state.etcd_starts(members=1, is_old=False, has_leftovers=False, losses="reset", timeout=60, seed=0)
    state.member_stalls(how="hangs", member=0, seconds=400)
    state.write_many(client="B", faults=[], keys=["c"], value=b"1")
    state.time_passes(seconds=40)
    state.member_stalls(how="hangs", member=0, seconds=400)  # The read is answered between the two hangs.
    state.time_passes(seconds=400)
    state.teardown()
    assert [call.end - call.start < 81 for call in state.calls if call.client == "B"] == [True]


def test_a_creator_whose_search_times_out_succeeds_with_a_stale_token():
    state = BackendMachine()
    state.etcd_starts(members=1, is_old=False, has_leftovers=False, losses="reset", timeout=60, seed=0)
    held = "next: held for 1 step"
    faults = ["write: late by 2 requests", held, "write: passes", held, "next: history forgotten", held]
    state.set_state(client="A", state=b"z", faults=faults)
    state.set_state(client="A", state=b"z", faults=[])
    state.state_vanishes()
    state.running_call_gets_a_twin(client="A")
    state.member_stalls(how="hangs", member=0, seconds=7)
    state.teardown()
    assert [call.result[2] for call in state.calls if call.method == "set_state"] == [True, False, True]


def test_a_backend_that_believes_a_refusal_after_a_lost_reply_is_found(monkeypatch):
    register = module("rallypoint.model.register.operation")
    monkeypatch.setattr(register, "HARDENED", register.Rules(read_back=False, settle_first=False))
    state = BackendMachine()
    state.etcd_starts(members=1, is_old=False, has_leftovers=False, losses="reset", timeout=60, seed=0)
    state.set_state(client="A", state=b"x", faults=[])
    state.set_state(client="A", state=b"y", faults=["write: reply lost"])
    with pytest.raises(BrokenPromiseError, match="calls_are_linearizable"):
        state.teardown()


def test_the_list_of_promises_names_those_of_the_store_and_the_backend():
    assert [promise for promise in PROMISES if promise.__name__ not in promises.__doc__] == []


def test_a_wait_gets_its_time_when_another_call_has_turned_its_client_to_a_stalled_member():
    state = V2StoreMachine()
    state.etcd_starts(members=3, is_old=False, has_leftovers=False, losses="silence", timeout=60, seed=0)
    state.get(client="A", key="b", faults=["next: passes", "next: passes", "next: reply lost"])
    state.member_stalls(member=1, how="is down", seconds=2)
    state.member_stalls(member=1, how="lags", seconds=400)
    state.write_many(client="A", keys=["../\uffff", "b"], value=b"1", faults=["write: reply lost"])
    state.teardown()


@pytest.mark.parametrize("machine", [V2StoreMachine, V3StoreMachine])
@pytest.mark.parametrize(("one_endpoint", "lost_replies"), [(True, 1), (False, 2)])
def test_a_wait_gets_its_time_when_lost_replies_turn_its_client_back_to_a_stalled_member(
    machine, one_endpoint, lost_replies
):
    state = machine()
    state.etcd_starts(3, False, has_leftovers=False, losses="silence", timeout=60, seed=0, one_endpoint=one_endpoint)
    state.get(client="C", key="b", faults=[])
    faults = ["next: member hangs for 40 seconds", *["write: reply lost"] * lost_replies]
    state.write_many(client="C", keys=["a", "b"], value=b"1", faults=faults)
    state.teardown()
    assert [len(call.reached_stall_at) for call in state.calls if call.method == "get"] == [2]


def test_a_client_that_is_slow_to_leave_a_stalled_member_is_found(monkeypatch):
    def next_endpoint(self, failed, seconds, is_outage):
        return self._configured[(self.turn + 1) // 3 % 3]

    monkeypatch.setattr(module("rallypoint.impl.transport.etcd_endpoints").Endpoints, "_next_endpoint", next_endpoint)
    state = V2StoreMachine()
    state.etcd_starts(members=3, is_old=False, has_leftovers=False, losses="reset", timeout=60, seed=0)
    state.member_stalls(member=0, how="hangs", seconds=40)
    state.set(client="A", key="a", value=b"1", faults=[])
    with pytest.raises(BrokenPromiseError, match="calls_end_promptly"):
        state.teardown()
