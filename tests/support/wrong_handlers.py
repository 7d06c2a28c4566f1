"""Wrong handlers. Each changes one thing in the right one of examples/file_handler.py, and so breaks one promise."""

import runpy
import socket
import threading
from pathlib import Path
from typing import NamedTuple

from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousInfo,
    RendezvousStateError,
    RendezvousStoreInfo,
    RendezvousTimeoutError,
)

FileHandler = runpy.run_path(str(Path(__file__).parents[2] / "examples/file_handler.py"))["FileHandler"]
WRONG_HANDLERS = {}


class Bug(NamedTuple):
    invariant: str
    rule: str
    """The rule of the machine that shows the bug, unless the first round does."""
    never_ends: bool
    """Whether only the end of a wait shows it."""


def breaks(invariant, rule="", *, never_ends=False):
    def register(handler):
        WRONG_HANDLERS[handler] = Bug(invariant, rule, never_ends)
        return handler

    return register


class RightHandler(FileHandler):
    """It also needs the server at its endpoint, so that a cut has an effect."""

    error_of_cut = RendezvousConnectionError

    def __init__(self, parameters):
        host, _, port = parameters.endpoint.partition(":")
        self.server, parameters.endpoint = (host, int(port)), parameters.get("folder")
        super().__init__(parameters)

    def next_rendezvous(self):
        try:
            socket.create_connection(self.server, 60).close()
        except OSError as error:
            raise self.error_of_cut from error
        return super().next_rendezvous()


def replace(info, **changes):
    names = "store", "rank", "world_size", "bootstrap_store_info"
    return RendezvousInfo(**{name: getattr(info, name) for name in names} | changes)


@breaks("RankUnique", "node_runs_ahead")
class GivesAllRank0FromTheSecondRound(RightHandler):
    def next_rendezvous(self):
        info = super().next_rendezvous()
        return replace(info, rank=0) if self.round > 1 else info


@breaks("RanksDense")
class CountsRanksFrom1(RightHandler):
    def next_rendezvous(self):
        info = super().next_rendezvous()
        return replace(info, rank=info.rank + 1)


@breaks("WorldAgree", "too_many_nodes_join")
class KeepsItsLargestWorldSizeAsRank0(RightHandler):
    largest = 0

    def next_rendezvous(self):
        info = super().next_rendezvous()
        self.largest = max(self.largest, info.world_size)
        return replace(info, world_size=self.largest) if info.rank == 0 else info


@breaks("WorldBounds")
class IgnoresTheMinimum(RightHandler):
    def __init__(self, parameters):
        parameters.min_nodes = 1
        super().__init__(parameters)


@breaks("WorldBounds", "too_many_nodes_join")
class IgnoresTheMaximum(RightHandler):
    def __init__(self, parameters):
        parameters.max_nodes += 1
        super().__init__(parameters)

    def form_round_if_due(self, state):
        if state["rounds"]:  # On a busy machine, the last node could miss the last call.
            self.parameters.min_nodes = self.parameters.max_nodes
        super().form_round_if_due(state)


@breaks("OneAddress", "node_is_killed")
class KeepsItsFirstMasterAddress(RightHandler):
    first = None

    def next_rendezvous(self):
        info = super().next_rendezvous()
        self.first = self.first or info.bootstrap_store_info
        return replace(info, bootstrap_store_info=self.first)


@breaks("Group")
class NamesAPortAtWhichRank0DoesNotListen(RightHandler):
    def next_rendezvous(self):
        info = super().next_rendezvous()
        return replace(info, bootstrap_store_info=RendezvousStoreInfo(info.bootstrap_store_info.master_addr, 0))


@breaks("VersionNeverReused", "node_runs_ahead")
class ReturnsItsFirstRoundAgain(RightHandler):
    first = None

    def next_rendezvous(self):
        self.first = self.first or super().next_rendezvous()
        return self.first


@breaks("CountMatchesWaiters", "newcomer_is_counted_and_killed")
class CountsEachWaitingNodeTwice(RightHandler):
    def num_nodes_waiting(self):
        return 2 * super().num_nodes_waiting()


@breaks("EventuallyTold", "newcomer_is_counted_and_killed", never_ends=True)
class NeverCountsAWaitingNode(RightHandler):
    def num_nodes_waiting(self):
        super().num_nodes_waiting()
        return 0


@breaks("ToldForNothing", "nothing_happens")
class CountsANodeFromItsSecondAnswerInARound(RightHandler):
    answered_in = 0

    def num_nodes_waiting(self):
        has_answered, self.answered_in = self.answered_in == self.round, self.round
        return super().num_nodes_waiting() or int(has_answered)


@breaks("EventuallyFinal", "node_runs_ahead", never_ends=True)
class HangsInItsSecondRendezvous(RightHandler):
    def next_rendezvous(self):
        if self.round:
            threading.Event().wait(3600)
        return super().next_rendezvous()


@breaks("NoFatalRace", "too_many_nodes_join")
class FailsOnceARoundHasShrunk(RightHandler):
    size = 0

    def next_rendezvous(self):
        info = super().next_rendezvous()
        if info.world_size < self.size:
            raise RendezvousStateError("a member is missing")
        self.size = info.world_size
        return info


@breaks("OnlyDocumented", "node_is_cut_off")
class RaisesOsErrorWhileCutOff(RightHandler):
    error_of_cut = OSError


@breaks("BoundedCalls")
class TimesOutAtOnce(RightHandler):
    def next_rendezvous(self):
        raise RendezvousTimeoutError


@breaks("ClosedIsTold", "run_is_closed", never_ends=True)
class ClosesOnlyItself(RightHandler):
    has_closed = False

    def set_closed(self):
        self.has_closed = True

    def is_closed(self):
        return self.has_closed


@breaks("ClosedIsFinal", "run_is_closed")
class TimesOutInAClosedRun(RightHandler):
    def next_rendezvous(self):
        try:
            return super().next_rendezvous()
        except RendezvousClosedError:
            raise RendezvousTimeoutError from None
