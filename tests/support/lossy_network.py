"""A network that loses a chosen message of a call to etcd, and the base of the state machines that use it."""

from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import pytest
from hypothesis import currently_in_test_context, event, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test
from samples import sized

from rallypoint.impl.store import exactly_once, retries
from rallypoint.testing.proxies.proxy import V3_WATCH, Fault, FaultProxy, is_write


def is_watch(exchange):
    return exchange.path == V3_WATCH or "wait" in exchange.form


def is_read(exchange):
    return not is_write(exchange) and not is_watch(exchange)


MESSAGES = {
    "nothing": (is_write, None),
    "reply to write": (is_write, Fault.DROP_REPLY),
    "write": (is_write, Fault.DROP_REQUEST),
    "reply to read": (is_read, Fault.DROP_REPLY),
    "watch": (is_watch, Fault.DROP_REQUEST),
}
WRITE_LOSSES = st.sampled_from(["nothing", "reply to write", "write"])
READ_LOSSES = st.sampled_from(["nothing", "reply to read"])


class LossyNetwork(FaultProxy):
    """An order lasts for one ``with`` block, so that it never hits a later call."""

    _loss = _interruption = None
    has_lost = False
    """Whether the message of the latest ``losing`` is lost by now."""

    @contextmanager
    def losing(self, message):
        """Lose the first message of this kind, which is one of ``MESSAGES``."""
        self._loss, self.has_lost = MESSAGES[message], False
        try:
            with pytest.MonkeyPatch.context() as patch:  # These two waits would take most of the test's time.
                patch.setattr(retries, "BACKOFF_PAUSES_S", (0.001, 0.1))
                if message == "write":  # The client searches etcd's history for a write that cannot be there.
                    patch.setattr(exactly_once, "HISTORY_WAIT_S", 0.01)
                yield
        finally:
            self._loss = None
        if self.has_lost and currently_in_test_context():
            event(f"lost: {message}")

    @contextmanager
    def interrupting(self, when, action):
        """Hold the first request that matches ``when`` while ``action`` runs. Yield the future of its result.

        If no request matches, the action runs after the block.
        """
        result = Future()
        self._interruption = when, action, result
        try:
            yield result
            if self._interruption:
                self._interrupt()
            result.result()
        finally:
            self._interruption = None

    def race(self, call, rival, lost, rival_comes):
        """Return the results of a lossy call and of its rival, "before the write" or "after the loss"."""
        when = is_write if rival_comes == "before the write" else lambda _: self.has_lost
        with self.losing(lost), self.interrupting(when, rival) as rivals_result:
            result = call()
        return result, rivals_result.result()

    def _interrupt(self):
        (_, action, result), self._interruption = self._interruption, None
        try:
            result.set_result(action())
        except Exception as error:
            result.set_exception(error)

    def _decide(self, exchange, client):
        if self._interruption and self._interruption[0](exchange):
            self._interrupt()
        matches, fault = self._loss or MESSAGES["nothing"]
        if fault is None or self.has_lost or not matches(exchange):
            return None
        self.has_lost = True
        return fault


class LossyMachine(RuleBasedStateMachine):
    """Each example has a ``network`` of its own in front of the etcd ``server``."""

    examples = 7
    """The size of the default run."""

    def __init__(self, server):
        super().__init__()
        # Hypothesis would switch off many rules in each example, and a run of a few examples would never call some.
        self._rules_strategy.enabled_rules_strategy = st.just(SimpleNamespace(is_enabled=lambda _: True))
        self.server, self.cleanup = server, ExitStack()
        self.network = self.cleanup.enter_context(LossyNetwork(("127.0.0.1", server.get_port())))

    def teardown(self):
        self.cleanup.close()

    @classmethod
    def run(cls, server):
        """Run the machine on an etcd that has both APIs, and that no other test uses."""
        size = settings(max_examples=sized(ci=cls.examples, slow=100), stateful_step_count=30)
        run_state_machine_as_test(lambda: cls(server), settings=size)
