"""A network that loses a chosen message of a call to etcd."""

from concurrent.futures import Future
from contextlib import contextmanager

import pytest

from rallypoint.impl.store import exactly_once, retries
from rallypoint.testing.proxies.proxy import V3_WATCH, FaultProxy, ProxyFault, is_write


def is_watch(exchange):
    return exchange.path == V3_WATCH or "wait" in exchange.form


def is_read(exchange):
    return not is_write(exchange) and not is_watch(exchange)


MESSAGES = {
    "nothing": (is_write, None),
    "reply to write": (is_write, ProxyFault.DROP_REPLY),
    "write": (is_write, ProxyFault.DROP_REQUEST),
    "reply to read": (is_read, ProxyFault.DROP_REPLY),
    "watch": (is_watch, ProxyFault.DROP_REQUEST),
}


class LossyNetwork(FaultProxy):
    """An order lasts for one ``with`` block, so that it never hits a later call."""

    pauses_s = 0.001, 0.1
    """The pauses between the attempts of a client that has lost a message."""
    _loss = _interruption = None
    has_lost = False
    """Whether the message of the latest ``losing`` is lost by now."""

    @contextmanager
    def losing(self, message):
        """Lose the first message of this kind, which is one of ``MESSAGES``."""
        self._loss, self.has_lost = MESSAGES[message], False
        try:
            with pytest.MonkeyPatch.context() as patch:  # These two waits would take most of the test's time.
                patch.setattr(retries, "BACKOFF_PAUSES_S", self.pauses_s)
                if message == "write":  # The client searches etcd's history for a write that cannot be there.
                    patch.setattr(exactly_once, "HISTORY_WAIT_S", 0.01)
                yield
        finally:
            self._loss = None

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
