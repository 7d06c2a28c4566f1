"""``EtcdRendezvousBackend`` behaves like one variable with a token, on a real etcd and although messages are lost.

Client A reaches etcd through a network that loses messages, and client B reaches it directly. The oracle is the pair
``current``, and python-etcd reads what is really stored. Neither shares code with the product or its models.
"""

import itertools
import uuid
from base64 import b64decode
from contextlib import suppress
from functools import partial

import etcd
import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, precondition, rule
from lossy_network import MOMENTS, READ_LOSSES, WRITE_LOSSES, LossyMachine
from torch.distributed.elastic.rendezvous import RendezvousParameters, RendezvousStateError

from rallypoint.impl.etcd_rendezvous_backend import create_backend

PAYLOADS = st.sampled_from([b"", b"\x00\xfb\xff\n", b"long" * 50])
BAD_TOKENS = [0, -1, "", b"", "text", 1.5, True, 2**62, 2**70]
CORRUPT_TEXTS = ["", "@@@@", "YQ", "YQ==\n", "é"]
DEFAULT_TTL_S = 7200


class BackendMachine(LossyMachine):
    def __init__(self, server):
        super().__init__(server)
        self.etcd = server.get_client()
        self.run_id = uuid.uuid4().hex
        self.key = f"/torch/elastic/rendezvous/{self.run_id}"
        self.numbers = itertools.count()
        self.current = None  # the state and its token
        self.tokens = []  # all that this run has had

    def connect(self, endpoint, run_id, **options):
        backend, store = create_backend(
            RendezvousParameters("etcd-v2", endpoint, run_id, 1, 2, read_timeout=20, **options)
        )
        self.cleanup.callback(store.client.close)
        assert backend.name == "etcd-v2"
        return backend, store

    @property
    def token(self):
        return self.current and self.current[1]

    def new_state(self, payload=b""):
        """States differ, because after a lost reply a backend recognises its own write by the state."""
        return b"%d" % next(self.numbers) + payload

    def expect_written(self, result, state):
        assert result is not None, "the write was refused"
        assert result == (state, result[1], True), f"the write of {state} has returned {result}"
        assert result[1] not in [None, *self.tokens], "the token is not new"
        self.current = state, result[1]
        self.tokens.append(result[1])

    def expect_refused(self, result):
        expected = self.current and (*self.current, False)
        assert result == expected, f"the write has returned {result}, and not {expected}"

    def write_in_vain(self, token, lost):
        with self.network.losing(lost):
            self.expect_refused(self.a.set_state(self.new_state(), token))

    @initialize(ttl=st.sampled_from([None, 600]))
    def two_clients_connect(self, ttl):
        self.ttl = ttl or DEFAULT_TTL_S
        self.a, _ = self.connect(self.network.endpoint, self.run_id, ttl=ttl)
        self.b, self.store = self.connect(self.server.get_endpoint(), self.run_id, ttl=ttl)

    @invariant()
    def etcd_has_the_state_with_its_ttl(self):
        stored = None
        with suppress(etcd.EtcdKeyNotFound):
            node = self.etcd.read(self.key)
            stored = b64decode(node.value), node.modifiedIndex
            assert self.ttl - 120 < (node.ttl or 0) <= self.ttl, f"the TTL is {node.ttl}, and not {self.ttl}"
        assert stored == self.current, f"etcd has {stored}, and not {self.current}"
        assert self.b.get_state() == self.current

    @rule(lost=READ_LOSSES)
    def get_state(self, lost):
        with self.network.losing(lost):
            assert self.a.get_state() == self.current

    @rule(payload=PAYLOADS, lost=WRITE_LOSSES)
    def set_with_current_token(self, payload, lost):
        state = self.new_state(payload)
        with self.network.losing(lost):
            self.expect_written(self.a.set_state(state, self.token), state)

    @rule()
    def b_sets_empty_state_twice(self):
        self.expect_written(self.b.set_state(b"", self.token), b"")
        self.expect_written(self.b.set_state(b"", str(self.token)), b"")
        self.expect_refused(self.b.set_state(b"", self.tokens[-2]))

    @precondition(lambda self: self.tokens and self.tokens[0] != self.token)
    @rule(age=st.integers(1, 3), lost=WRITE_LOSSES)
    def set_with_stale_token(self, age, lost):
        stale = [token for token in self.tokens if token != self.token]
        self.write_in_vain(stale[-min(age, len(stale))], lost)

    @precondition(lambda self: self.current)
    @rule(lost=READ_LOSSES)
    def set_without_token(self, lost):
        self.write_in_vain(None, lost)

    @rule(lost=WRITE_LOSSES)
    def set_with_bad_tokens(self, lost):
        for token in BAD_TOKENS:
            self.write_in_vain(token, lost)

    @rule(lost=WRITE_LOSSES, b_comes=MOMENTS)
    def writes_race(self, lost, b_comes):
        """B reads and writes during A's call. A has won if and only if B has read A's state."""
        of_a, of_b = self.new_state(), self.new_state()

        def read_and_write():
            state, token = self.b.get_state() or (None, None)
            return state, token, self.b.set_state(of_b, token)

        write = partial(self.a.set_state, of_a, self.token)
        result_of_a, (seen, token, result_of_b) = self.network.race(write, read_and_write, lost, b_comes)
        if seen == of_a:
            self.expect_written(result_of_a, of_a)
            assert token == self.token
        self.expect_written(result_of_b, of_b)
        if seen != of_a:
            self.expect_refused(result_of_a)

    @precondition(lambda self: self.current)
    @rule()
    def state_vanishes(self):
        self.etcd.delete(self.key)
        self.current = None

    @rule()
    def state_vanishes_after_lost_reply(self):
        state = self.new_state()
        write, delete = partial(self.a.set_state, state, self.token), partial(self.etcd.delete, self.key)
        result, _ = self.network.race(write, delete, "reply to write", "after the loss")
        self.expect_written(result, state)
        self.current = None

    @rule(text=st.sampled_from(CORRUPT_TEXTS))
    def state_is_corrupted_and_deleted(self, text):
        self.etcd.write(self.key, text)
        for call in self.a.get_state, partial(self.a.set_state, b"", self.token):
            with pytest.raises(RendezvousStateError):
                call()
        self.state_vanishes()

    @rule(separator=st.sampled_from(["", "/", "?", "#", "."]))
    def similar_run_starts(self, separator):
        """Its first write removes what an earlier run of its id has left in the store, and touches no other run."""
        run_id = f"{self.run_id}{separator}{next(self.numbers)}"
        left_over, foreign = (f"torch.rendezvous.{name}.0/key" for name in (run_id, f"{run_id}.1"))
        self.store.multi_set([left_over, foreign], [b"", b""])
        other, _ = self.connect(self.server.get_endpoint(), run_id)
        assert other.set_state(b"other")[2]
        assert not self.store.check([left_over]), "the key of an earlier run has stayed"
        assert self.store.delete_key(foreign), "the key of another run is gone"
