"""Calls of ``EtcdStore`` end in time beside a faster client and across outages, on the simulated clock."""

import itertools
from contextlib import closing

import pytest
from call_clients import StoreClients
from call_history import RecordedCall
from call_promises import MAX_SLACK_S
from store_oracles import PYTORCH

from rallypoint.model.store.operation import MAX_DELAY_S, TOMBSTONE_TTL_S

pytestmark = pytest.mark.ci
ROUND_TRIP_S, WRITE_INTERVAL_S = 0.02, 0.035


class Clients(StoreClients):
    api = "v2"

    def __init__(self, seed=0):
        super().__init__()
        self.etcd_starts(members=1, is_old=False, has_leftovers=False, losses="reset", timeout=5, seed=seed)
        self.testbed.world.stall_chance = 0

    def perform(self, call, store):
        return call.arguments[0](store) if call.method == "program" else super().perform(call, store)

    def run_program(self, client, program):
        self.start(call := RecordedCall(client, "program", (program,)))
        return call

    def move_away(self, client):
        """Let each request of this client take a round trip."""
        network, note_sender = self.testbed.network, self.testbed.network.before_send

        def delay(connection):
            note_sender(connection)
            connection.next_delay = ROUND_TRIP_S * (connection.process is self.testbed.processes.get(client))

        network.before_send = delay


def delete_beside_a_writer(clients, rival, method):
    """Return the call of a distant client that deletes a key to which a near one writes all the time."""
    time = clients.testbed.module("time")

    def keep_writing(store):
        for number in itertools.count():
            getattr(store, method)("k", 1 if method == "add" else str(number))
            time.sleep(WRITE_INTERVAL_S - time.monotonic() % WRITE_INTERVAL_S + 1e-6)

    clients.move_away("A")
    clients.run_program(rival, keep_writing)
    clients.testbed.run_until(lambda: False, 0.5)
    call = clients.run_program("A", lambda store: store.delete_key("k"))
    clients.testbed.run_until(lambda: call.has_ended, 60)
    return call


@pytest.mark.parametrize("rival", ["C", PYTORCH], ids=["ours", "PyTorch's"])
@pytest.mark.parametrize("method", ["set", "add"])
def test_a_distant_client_deletes_a_key_that_changes_every_35_ms(rival, method):
    for number in range(5):
        clients = Clients(number)
        with closing(clients.testbed):
            call = delete_beside_a_writer(clients, rival, method)
            assert (call.result, call.error) == (True, None)


def test_a_creation_is_not_repeated_after_its_tombstone_could_have_expired():
    clients = Clients()
    clients.timeout = 10 * TOMBSTONE_TTL_S
    with closing(clients.testbed) as testbed:
        clients.call("A", "add", "k", 1, faults=["write: reply lost", "next: held for 4 steps"])
        clients.member_stalls(member=0, how="is down", seconds=2 * TOMBSTONE_TTL_S)
        [call] = (call for call in clients.calls if call.method == "add")
        clients.break_connections()
        testbed.run_until(lambda: call.has_ended, TOMBSTONE_TTL_S)
        assert "may have taken effect" in str(call.error)
        assert call.end - call.start == pytest.approx(MAX_DELAY_S, abs=1)


def test_a_read_of_64_keys_takes_at_most_three_round_trips():
    clients, keys = Clients(), [str(number) for number in range(64)]
    with closing(clients.testbed) as testbed:
        clients.ask("multi_set", keys, keys)
        clients.move_away("A")
        call = clients.run_program("A", lambda store: store.multi_get(keys))
        testbed.run_until(lambda: call.has_ended, 60)
        assert call.result == [key.encode() for key in keys]
        assert call.end - call.start < 3 * ROUND_TRIP_S


def test_a_wait_gets_the_slack_for_a_slow_etcd_once_and_not_for_each_key():
    clients = Clients()
    clients.call("B", "set", "a", b"1")
    clients.member_stalls(member=0, how="hangs", seconds=4)
    clients.call("A", "get", "a")
    clients.time_passes(seconds=2)
    faults = ["next: member hangs for 7 seconds", *["next: passes"] * 2, "next: member hangs for 40 seconds"]
    clients.call("A", "wait", ["a", "b"], 0.1, faults=faults)
    clients.time_passes(seconds=400)
    [wait] = (call for call in clients.calls if call.method == "wait")
    clients.teardown()
    assert wait.end - wait.start == pytest.approx(0.1 + MAX_SLACK_S, abs=0.5)
