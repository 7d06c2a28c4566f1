"""What an agent adds to a rendezvous: its knowledge of the next round, and the proof that it still acts."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from torch.distributed.elastic.rendezvous import RendezvousError

from rallypoint.impl.core.owner import ask_caller, get_logger
from rallypoint.model.core.waiting import LastCall

logger = get_logger(__name__)


class Watchdog:
    """Stops the heartbeat of an agent whose main thread is blocked, for example on a full log pipe.

    Another thread sends the heartbeats, so the other nodes would wait for that agent forever. The watchdog fires when
    it has not been fed for ``patience`` seconds, and ``must_fire`` says so for the time that has passed since.
    """

    def __init__(self, patience: float, must_fire: Callable[[float], bool]) -> None:
        self._patience = patience
        self._must_fire = must_fire
        self._due = time.monotonic() + patience
        self._fired_for: float | None = None

    def feed(self, busy_for: float = 0.0) -> None:
        """Note that the agent acts. It may be ``busy_for`` so many seconds, in addition to the usual patience."""
        missed, self._due = self._due, time.monotonic() + busy_for + self._patience
        if self._fired_for == missed:
            idle_s = time.monotonic() - missed + self._patience
            logger.warning("this agent was blocked for %.0f s, so the job may have gone on without it", idle_s)

    @property
    def has_fired(self) -> bool:
        """Whether the heartbeat is to stop until the next ``feed``."""
        return self._fired_for == self._due

    def check(self) -> None:
        """Fire if the agent is blocked. This is for the thread that sends the heartbeats, and may ask the store."""
        due = self._due
        overdue_s = time.monotonic() - due
        with suppress(RendezvousError):
            if overdue_s > 0 and self._must_fire(overdue_s):
                self._fired_for = due


class JoinPolicy(Protocol):
    """What an agent knows about the next round, beyond what the protocol knows."""

    watchdog: Watchdog

    def judge_last_call(self, joined: frozenset[str]) -> LastCall:
        """Decide about the last call that this node owns, now that these nodes have joined."""

    def wait_for_turn(self) -> None:
        """Block while this node would take a place that is reserved for another."""

    def must_give_way(self) -> bool:
        """Must this node withdraw from the round in the making, and wait for its turn again?"""

    def must_abort_wait(self, *, is_stale: bool) -> bool:
        """Must this node stop waiting for a key of its round, whose status it has just read?"""


class Consultation:
    """Asks the agent, if there is one, during a join. The agent answers in its own thread, which waits for the join."""

    def __init__(self, agent: JoinPolicy | None = None) -> None:
        self.agent = agent
        self.watchdog = Watchdog(math.inf, lambda _: False) if agent is None else agent.watchdog

    def judge_last_call(self, list_joined: Callable[[], frozenset[str]]) -> LastCall | None:
        """Return None if only the timer counts."""
        if (agent := self.agent) is None or not (joined := list_joined()):
            return None
        return ask_caller(lambda: agent.judge_last_call(joined))

    def must_give_way(self, *, was_standby: bool) -> bool:
        """Return whether this node must withdraw. One that ``was_standby`` until now first waits for its turn."""
        if (agent := self.agent) is None:
            return False
        if was_standby:
            ask_caller(agent.wait_for_turn)
        return ask_caller(agent.must_give_way)
