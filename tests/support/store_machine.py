"""The store that a handler returns behaves like a dictionary, on a real etcd and although messages are lost.

Two nodes form a round. Node A reaches etcd through a network that loses messages, and node B reaches it directly.
Each call must return what ``DictStore`` does. call_machines.py has the races and late requests.
"""

import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import partial

import etcd
import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, precondition, rule
from lossy_network import READ_LOSSES, WRITE_LOSSES, LossyMachine, is_watch
from store_specification import NO_NUMBER, DictStore
from torch.distributed import DistStoreError
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.impl import etcd_store
from rallypoint.impl.dynamic_rendezvous import create_etcd_v2_handler
from rallypoint.impl.etcd_rendezvous import create_etcd3_handler, create_rdzv_handler
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.store.v2 import AgentKeyValue

# On etcd v2, a key's name is its base64, whose slashes make directories: "ab?" is YWI/, and "ab?c" is YWI/Yw==.
ALL_KEYS = ["a", "ab", "ab?", "ab?c", "", "é %2F\n", "../a"]
KEYS = st.sampled_from(ALL_KEYS)
KEY_LISTS = st.lists(KEYS, max_size=3) | st.permutations(ALL_KEYS[:-1])  # Many keys can share one request.
VALUES = st.sampled_from([b"1", b"", b"-7", b"x,y", b"\x00\xfb\xff\n"])
AMOUNTS = st.sampled_from([1, 0, -3, 2**63 - 1])
WAITS = st.sampled_from(["get", "multi_get", "wait"])
TIMEOUT = timedelta(seconds=20)
SHORT_TIMEOUT = timedelta(milliseconds=30)
PROMPT_S = 5  # Even on a busy machine, a wait ends this soon after it should.


class Oracle(DictStore):
    """Adds the calls for several keys, which are atomic here because the nodes take turns."""

    def multi_set(self, keys, values):
        self.values.update(zip(keys, values, strict=True))

    def delete_many(self, keys):
        for key in keys:
            self.discard(key)

    def multi_get(self, keys):
        return [self.values[key] for key in keys]

    def read_many(self, keys):
        return list(map(self.read, keys))

    def wait(self, keys):
        assert self.check(keys)


def result_of(store, method, *arguments):
    """Return the result of a call. That of an ``add`` to a value that is no number is ``NO_NUMBER``."""
    try:
        return getattr(store, method)(*arguments)
    except ValueError:
        if method != "add":
            raise
        return NO_NUMBER


class StoreMachine(LossyMachine):
    """The rules for the store of any handler. A subclass has ``create_handler`` and its ``options``."""

    own_keys = ()
    """How the keys begin that the handler itself writes into the store."""

    def join(self):
        """Form a new round. Its store is empty, whatever other rounds and other runs have written."""
        with ThreadPoolExecutor() as pool:
            self.a, self.b = pool.map(lambda handler: handler.next_rendezvous().store, self.handlers)
        self.a.set_timeout(TIMEOUT)
        self.b.set_timeout(TIMEOUT)
        self.oracle = Oracle()

    def call(self, store, method, *arguments, lost="nothing"):
        with self.network.losing(lost):
            result = result_of(store, method, *arguments)
        expected = result_of(self.oracle, method, *arguments)
        assert result == expected, f"{method}{arguments} has returned {result!r}, and not {expected!r}"

    def read_contents(self):
        keys = [key for key in self.b.list_keys() if not key.startswith(self.own_keys)]
        assert len(keys) == len({*keys}), f"a key is listed twice: {keys}"
        return dict(zip(keys, self.b.multi_get(keys), strict=True))

    def block_a(self, call, release, lost):
        """Let B call ``release`` at the worst moment: A has found nothing, and its watch has not yet reached etcd."""
        started = time.monotonic()
        with self.network.interrupting(is_watch, release), pytest.MonkeyPatch.context() as patch:
            patch.setattr(etcd_store, "ABORT_CHECK_INTERVAL_S", 60)  # That poll would hide a lost wake-up.
            self.call(self.a, *call, lost=lost)
        assert time.monotonic() - started < PROMPT_S, "the write has not woken the waiting node"

    @initialize(contents=st.dictionaries(KEYS, VALUES, min_size=2))
    def two_nodes_join(self, contents):
        run_id, self.handlers, self.is_first_round = uuid.uuid4().hex, [], True
        for endpoint in self.network.endpoint, self.server.get_endpoint():
            parameters = RendezvousParameters("etcd", endpoint, run_id, 2, 2, "127.0.0.1", timeout=60, **self.options)
            self.handlers.append(self.create_handler(parameters))
            self.cleanup.callback(self.handlers[-1].shutdown)
        self.join()
        self.call(self.b, "multi_set", list(contents), list(contents.values()))

    @invariant()
    def b_sees_what_was_written(self):
        contents = self.read_contents()
        assert contents == self.oracle.values, f"the store has {contents}, and not {self.oracle.values}"

    @precondition(lambda self: self.is_first_round)
    @rule()
    def next_round_begins(self):
        earlier, self.is_first_round = self.a, False
        self.join()
        earlier.set("late", b"")

    @rule(key=KEYS, value=VALUES, lost=WRITE_LOSSES)
    def set(self, key, value, lost):
        self.call(self.a, "set", key, value, lost=lost)

    @rule()
    def set_text_under_bytes(self):
        self.a.set(b"ab", "é")
        self.oracle.set("ab", "é".encode())

    @rule(keys=KEY_LISTS, lost=WRITE_LOSSES)
    def multi_set(self, keys, lost):
        self.call(self.a, "multi_set", keys, [b"1" * index for index in range(len(keys))], lost=lost)

    @rule(key=KEYS, amount=AMOUNTS, lost=WRITE_LOSSES)
    def add(self, key, amount, lost):
        self.call(self.a, "add", key, amount, lost=lost)
        self.call(self.b, "add", key, amount)

    @rule(key=KEYS, value=VALUES, lost=WRITE_LOSSES)
    def append(self, key, value, lost):
        self.call(self.a, "append", key, value, lost=lost)

    @rule(key=KEYS, guess=VALUES, desired=VALUES, lost=WRITE_LOSSES)
    def compare_set(self, key, guess, desired, lost):
        self.call(self.b, "compare_set", key, guess, b"2")
        self.call(self.a, "compare_set", key, self.oracle.values.get(key, b""), desired, lost=lost)

    @rule(key=KEYS, lost=WRITE_LOSSES)
    def delete_key(self, key, lost):
        self.call(self.a, "delete_key", key, lost=lost)

    @rule(keys=KEY_LISTS, lost=READ_LOSSES)
    def read(self, keys, lost):
        present = [key for key in keys if key in self.oracle.values]
        self.call(self.a, "check", keys, lost=lost)
        self.call(self.a, "check", list(self.oracle.values))
        self.call(self.a, "wait", present)
        self.call(self.a.clone(), "multi_get", present, lost=lost)
        assert self.a.has_extended_api()

    @rule(method=WAITS, key=KEYS, value=VALUES, lost=st.sampled_from(["nothing", "watch"]))
    def wait_for_b(self, method, key, value, lost):
        self.call(self.b, "delete_key", key)
        self.oracle.set(key, value)
        wanted = key if method == "get" else sorted(self.oracle.values)
        self.block_a((method, wanted), partial(self.b.set, key, value), lost)

    @rule(method=WAITS, key=KEYS)
    def wait_in_vain(self, method, key):
        self.call(self.b, "delete_key", key)
        keys, clone = sorted([*self.oracle.values, key]), self.a.clone()
        assert clone.timeout == TIMEOUT
        if method != "wait":
            clone.set_timeout(SHORT_TIMEOUT)
        arguments = {"get": [key], "multi_get": [keys], "wait": [keys, SHORT_TIMEOUT]}[method]
        started = time.monotonic()
        with pytest.raises(DistStoreError) as caught:
            getattr(clone, method)(*arguments)
        assert SHORT_TIMEOUT.total_seconds() <= time.monotonic() - started < PROMPT_S, (
            "the wait has not kept its timeout"
        )
        assert isinstance(caught.value, LookupError)
        assert self.a.timeout == TIMEOUT


class EtcdStoreMachine(StoreMachine):
    """The further rules for a handler that returns an ``EtcdStore`` without a ``PrefixStore`` around it."""

    options = {"keep_alive_ttl": 600}  # noqa: RUF012

    @rule(keys=KEY_LISTS, lost=WRITE_LOSSES)
    def read_and_delete_many(self, keys, lost):
        self.call(self.a, "read_many", keys)
        self.call(self.a, "delete_many", keys, lost=lost)
        self.call(self.a, "num_keys")

    @rule(key=st.sampled_from([b"\xff\xff\xff", b"\xfb\xff", b"\0"]), value=VALUES)
    def use_binary_key(self, key, value):
        self.call(self.a, "set", key, bytearray(value))
        self.call(self.b, "get", key)
        self.call(self.b, "num_keys")
        self.call(self.a, "delete_key", key)

    @rule(key=KEYS, values=st.lists(VALUES, min_size=1, max_size=3), lost=WRITE_LOSSES)
    def push_and_pop(self, key, values, lost):
        self.call(self.b, "queue_push", key, b"first")
        for value in values:
            self.call(self.a, "queue_push", key, value, lost=lost)
        self.call(self.a, "queue_pop", key, False, lost=lost)
        self.call(self.b, "queue_len", key)

    @rule(key=KEYS, value=VALUES, lost=WRITE_LOSSES)
    def drain_queue_and_wait_for_b(self, key, value, lost):
        while self.oracle.queue_len(key):
            self.call(self.b, "queue_pop", key, True)
        with pytest.raises(DistStoreError, match="empty"):
            self.a.queue_pop(key, False)
        self.oracle.queue_push(key, value)
        self.block_a(("queue_pop", key, True), partial(self.b.queue_push, key, value), lost)


class Etcd2StoreMachine(EtcdStoreMachine):
    create_handler = staticmethod(create_rdzv_handler)

    def join(self):
        """Give B the store that a handler returns to our agent, which reads many keys with one request."""
        super().join()
        self.b = EtcdStore(AgentKeyValue(self.b.client, self.b.prefix), self.b.prefix, TIMEOUT)


class Etcd3StoreMachine(EtcdStoreMachine):
    create_handler = staticmethod(create_etcd3_handler)


class DynamicStoreMachine(StoreMachine):
    create_handler = staticmethod(create_etcd_v2_handler)
    own_keys = ("MASTER_", "rallypoint/")
    options = {"keep_alive_interval": 600}  # noqa: RUF012
    examples = 4

    def teardown(self):
        """All runs share one directory, which ``list_keys`` reads. Without this, each example would be slower."""
        super().teardown()
        with suppress(etcd.EtcdKeyNotFound):
            self.server.get_client().delete("/torch/elastic/store", recursive=True)
