"""Each rule of ours replaced alone, by what PyTorch's handler does or by nothing, to see what it is needed for."""

from __future__ import annotations

from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.worker import Rules, Worker, start_closing


class _BoundsAgreed(Rules):
    def bounds_agreed(self, worker: Worker, now: Document) -> bool:
        return True


class _Roster(Rules):
    def roster(self, now: Document) -> bool:
        return True


class _Confirmed(Rules):
    def confirmed(self, worker: Worker) -> tuple[int, ...]:
        return ()


class _AddressPerRound(Rules):
    def address_per_round(self, worker: Worker) -> str:
        return "" if worker.rank else worker.address


class _Watch(Rules):
    def watch(self, worker: Worker, now: Document) -> bool:
        return False


class _TellLoss(Rules):
    def tell_loss(self, worker: Worker, now: Document) -> bool:
        return False


class _LetGo(Rules):
    def let_go(self, worker: Worker) -> Worker:
        return worker


class _Spares(Rules):
    def spares(self, now: Document) -> int:
        return len(now.waiting)


class _AllExpected(Rules):
    def all_expected(self, worker: Worker, now: Document) -> bool:
        return False


class _Leave(Rules):
    def leave(self, worker: Worker) -> Worker:
        return start_closing(worker) if worker.pc in ("timed_out", "mismatch") else worker


VARIANTS: dict[str, type[Rules]] = {
    "bounds_agreed": _BoundsAgreed,
    "roster": _Roster,
    "confirmed": _Confirmed,
    "address_per_round": _AddressPerRound,
    "watch": _Watch,
    "tell_loss": _TellLoss,
    "let_go": _LetGo,
    "spares": _Spares,
    "all_expected": _AllExpected,
    "leave": _Leave,
}
"""The name of a rule -> the rules without it."""
