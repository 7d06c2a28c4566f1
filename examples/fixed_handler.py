"""Tests a fix of PyTorch's etcd rendezvous with the state machine: ``python -m pytest examples/fixed_handler.py``."""

from __future__ import annotations

from typing import Any

from torch.distributed.elastic.rendezvous import RendezvousError
from torch.distributed.elastic.rendezvous.etcd_rendezvous import EtcdRendezvous, EtcdRendezvousRetryableFailure

from rallypoint.testing import PyTorchEtcdMachine, run_machine


class RetryingRendezvous(EtcdRendezvous):
    """Fixes L-L and L-O. A node whose write of the version counter has failed tries again, and does not give up."""

    def try_create_rendezvous(self) -> Any:
        try:
            return super().try_create_rendezvous()
        except RendezvousError as error:
            raise EtcdRendezvousRetryableFailure from error


class FixedMachine(PyTorchEtcdMachine):
    handler_class = RetryingRendezvous  # Without this line, the test finds L-L or L-O.
    known_defects = frozenset({"L-B", "L-C", "L-D", "L-E", "L-F", "L-J", "L-K", "L-M", "L-V", "L-W", "L-X", "R13"})


def test_only_known_defects_remain() -> None:
    run_machine(FixedMachine, examples=60, cluster="simulated")
