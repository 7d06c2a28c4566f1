"""The state machines of ``EtcdStore`` and ``EtcdRendezvousBackend``, which tests/stateful/test_rendezvous.py runs.

Each rule here starts one public call, with any faults at any of its requests. While a request is held or a call waits,
the next rules run. call_machine_base.py has the rules for etcd, and call_promises.py lists what is checked.
store_specification.py says what the calls mean, and store_oracles.py has the few exceptions that the manual names. A
call for several keys counts as one call for each key. A history with too many of them at once is checked key by key.

The caller is one of three clients, a second thread of one, a new process, or PyTorch's own class on the v2 API. A
request can be lost, lose its reply, be held, or arrive even after the call has ended. etcd has one member or three, of
which one may hang, lag or be down. It may have leftovers or have forgotten its history, and any member may answer a
read without a quorum from old keys.

A failure prints the calls with their times and results, and then steps like these::

    state = V2StoreMachine()
    state.etcd_starts(members=1, is_old=False, has_leftovers=False, losses='reset', timeout=60, seed=0)
    state.set(client='A', key='a', value=b'1', faults=['write: late by 10 requests'])
    state.key_is_deleted(key='a')
    state.teardown()

Paste them into a test in tests/stateful/test_store_and_backend.py. Add ``real=True`` to ``etcd_starts``, and they run
on a real etcd, where every stall of a member is a pause. ``OnRealEtcd`` runs random examples there.
"""

from call_clients import BackendClients, RoundClients, StoreClients
from call_machine_base import ANY_CLIENT, ANY_FAULTS, NEW_CLIENT, READ_FAULTS, OnRealEtcd
from hypothesis import strategies as st
from hypothesis.stateful import precondition, rule
from store_oracles import PYTORCH

from rallypoint.impl.dynamic_rendezvous import create_etcd_v2_handler
from rallypoint.impl.etcd_rendezvous import create_etcd3_handler, create_rdzv_handler

# On the v2 API, a key's name is its base64, whose slashes make directories: "ab?" is YWI/, and "ab?c" is YWI/Yw==.
PLAIN_KEYS = ["a", "b", "c"]
ALL_KEYS = [*PLAIN_KEYS, "ab?", "ab?c", "", "é %2F\n", "../\uffff"]
BUSY_KEY = st.shared(st.sampled_from(["a"] * 10 + ALL_KEYS[3:]), key="the key that most calls of an example use")
KEYS = st.builds(
    lambda busy, other: busy if other is None else other, BUSY_KEY, st.sampled_from([None] * 40 + ALL_KEYS)
)
KEY_LISTS = st.lists(KEYS, max_size=3) | st.permutations(ALL_KEYS)  # Many keys can share one request.
VALUES = st.sampled_from([b"1", b"2", b"1", b"2", b"-7", b"", b"\x00\xfb,\n"])
QUEUE_ACTIONS = st.sampled_from([b"1", b"\xfb,", b"", "pop", "pop or wait", "len"])
WAIT_SECONDS = st.sampled_from([None, 0.1, 10, 10, 1000] * 6 + [8000])
SKIPPED_HOURS = 2.1
"""Then each tombstone has expired."""
STATES = st.sampled_from([b"x", b"y", b"z", b"", b"\x00\xfb\xff\n"])


class StoreMachine(StoreClients):
    @rule(client=ANY_CLIENT, key=KEYS, value=VALUES, faults=ANY_FAULTS)
    def set(self, client, key, value, faults):
        self.call(client, "set", key, value, faults=faults)

    @rule(client=ANY_CLIENT, key=KEYS, amount=st.sampled_from([1, 1, 1, 1, 0, -1, 2**63 - 1]), faults=ANY_FAULTS)
    def add(self, client, key, amount, faults):
        self.call(client, "add", key, amount, faults=faults)

    @rule(client=ANY_CLIENT, key=KEYS, value=VALUES, faults=ANY_FAULTS)
    def append(self, client, key, value, faults):
        self.call(client, "append", key, value, faults=faults)

    @rule(client=ANY_CLIENT, key=KEYS, desired=VALUES, faults=ANY_FAULTS)
    def compare_set_current_value(self, client, key, desired, faults):
        self.call(client, "compare_set", key, self.seen.get(key) or b"", desired, faults=faults)

    @rule(client=ANY_CLIENT, key=KEYS, expected=st.just(b"") | VALUES, desired=VALUES, faults=ANY_FAULTS)
    def compare_set(self, client, key, expected, desired, faults):
        self.call(client, "compare_set", key, expected, desired, faults=faults)

    @rule(client=ANY_CLIENT, key=KEYS, faults=ANY_FAULTS)
    def delete_key(self, client, key, faults):
        self.call(client, "delete_key", key, faults=faults)

    @rule(key=BUSY_KEY)
    def key_is_deleted(self, key):
        """Without this rule, far more calls would find a key than create one."""
        self.call(NEW_CLIENT, "delete_key", key)

    @rule(client=ANY_CLIENT, keys=KEY_LISTS, value=VALUES, faults=ANY_FAULTS)
    def write_many(self, client, keys, value, faults):
        self.call(client, "multi_set", keys, [value + b"0" * n for n in range(len(keys))], faults=faults)

    @rule(client=ANY_CLIENT, key=KEYS, faults=READ_FAULTS)
    def get(self, client, key, faults):
        self.call(client, "get", key, faults=faults)

    @rule(client=ANY_CLIENT, keys=KEY_LISTS, seconds=WAIT_SECONDS, faults=READ_FAULTS)
    def wait(self, client, keys, seconds, faults):
        self.call(client, "wait", keys, seconds, faults=faults)

    @rule(
        client=ANY_CLIENT,
        method=st.sampled_from(["check", "read_many", "multi_get", "list_keys", "num_keys"]),
        keys=KEY_LISTS,
        faults=READ_FAULTS,
    )
    def read_many(self, client, method, keys, faults):
        self.call(client, method, *([] if method.endswith("_keys") else [keys]), faults=faults)

    @rule(client=ANY_CLIENT, action=QUEUE_ACTIONS, key=BUSY_KEY, faults=ANY_FAULTS)
    def use_queue(self, client, action, key, faults):
        """An ``action`` of bytes is pushed. The queue has the name of a key, with which it must not be confused."""
        calls = {"pop": ("queue_pop", False), "pop or wait": ("queue_pop", True), "len": ("queue_len",)}
        method, *arguments = calls.get(action, ("queue_push", action))
        self.call(client, method, key, *arguments, faults=faults)

    @precondition(lambda self: self.testbed.now < 3600)
    @rule()
    def hours_pass(self):
        with self.step("hours pass"):
            self.skip_hours(SKIPPED_HOURS)
            self.observed_at = 0  # No key may have expired.
            self.observe()


class V2StoreMachine(StoreMachine):
    api = "v2"

    @rule(method=st.sampled_from(["set", "add", "get", "check"]), key=st.sampled_from(["a", "a", *PLAIN_KEYS]))
    def pytorch_calls(self, method, key):
        arguments = {"set": (key, b"1"), "add": (key, 1), "get": (key,), "check": ([key],)}[method]
        self.call(PYTORCH, method, *arguments)


class V3StoreMachine(StoreMachine):
    api = "v3"


class RoundStoreMachine(OnRealEtcd, StoreMachine, RoundClients):
    """The same calls on the store that a handler returns."""

    options = {"keep_alive_ttl": 600}  # noqa: RUF012

    def call(self, client, method, *arguments, faults=()):
        """On a busy machine, a short wait can time out although its keys are there."""
        if method == "wait" and all(self.seen.get(key) is not None for key in arguments[0]):
            arguments = arguments[0], None
        super().call(client, method, *arguments, faults=faults)


class Etcd2StoreMachine(RoundStoreMachine):
    api, create_handler = "v2", create_rdzv_handler


class Etcd3StoreMachine(RoundStoreMachine):
    api, create_handler = "v3", create_etcd3_handler


class DynamicStoreMachine(RoundStoreMachine):
    api, create_handler = "v2", create_etcd_v2_handler
    own_keys = ("MASTER_", "rallypoint/")
    options = {"keep_alive_interval": 600}  # noqa: RUF012


class BackendMachine(BackendClients):
    @rule(client=ANY_CLIENT, faults=READ_FAULTS)
    def get_state(self, client, faults):
        self.call(client, "get_state", faults=faults)

    @rule(client=ANY_CLIENT, state=STATES, faults=ANY_FAULTS)
    def set_state(self, client, state, faults):
        self.call(client, "set_state", state, self.seen[-1], faults=faults)

    @rule(
        client=ANY_CLIENT,
        state=STATES,
        token=st.sampled_from(["previous", "oldest", None, 0, "?", 2**62]),
        faults=ANY_FAULTS,
    )
    def set_state_with_another_token(self, client, state, token, faults):
        earlier = {"previous": self.seen[-2:][0], "oldest": self.seen[:2][-1]}
        self.call(client, "set_state", state, earlier.get(token, token), faults=faults)

    @rule(state=st.sampled_from([b"x", b"y"]))
    def pytorch_sets_state(self, state):
        self.call(PYTORCH, "set_state", state, self.seen[-1])

    @rule()
    def state_vanishes(self):
        self.call("operator", "delete_state")

    @rule(client=ANY_CLIENT, state=STATES, faults=ANY_FAULTS)
    def state_is_created_anew(self, client, state, faults):
        """A creation has the most requests of all calls. Without this rule, few examples would have a second one."""
        self.state_vanishes()
        self.set_state(client, state, faults)

    @rule(beyond_ttl=st.sampled_from([False, True]))
    def hours_pass(self, beyond_ttl):
        with self.step("hours pass"):
            if beyond_ttl:
                self.let_state_expire()
            else:
                self.skip_hours(SKIPPED_HOURS)


class RealBackendMachine(OnRealEtcd, BackendMachine):
    pass
