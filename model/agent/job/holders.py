"""Says which nodes hold the state of a job with ``keep_workers``, and whether some of them may leave.

An agent knows no versions. It knows whether a worker has got the running round's state, which is the newest one, and
whether that worker has trained in an earlier round. ``tla/training/Handover.tla`` shows that this is enough.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple


class Holding(NamedTuple):
    """What the workers of one node have of the state that their script passes to ``rounds``."""

    can_hold: bool = False
    """Whether the node keeps its workers, and their script has a state or has yet to call ``rounds``."""
    has_current: bool = False
    """Whether one of them has completed the hand-over of the running round, and is still in that round."""
    has_earlier: bool = False
    """Whether one of them has kept the state of a round that it has left. That may or may not be the newest one."""
    has_handler: bool = False
    """Whether one of them catches SIGTERM."""

    @property
    def has_any(self) -> bool:
        return self.has_current or self.has_earlier

    @property
    def can_save(self) -> bool:
        """Whether SIGTERM would let the script save the state.

        A worker's handlers are suspended until it has the state of its round.
        """
        return self.has_current and self.has_handler


NOTHING = Holding()


def may_take_last_copy(leaving: Iterable[Holding], staying: Iterable[Holding]) -> bool:
    return any(node.has_any for node in leaving) and not any(node.has_current for node in staying)
