"""Decides how long new workers wait for the devices that the last ones have used."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import NamedTuple

NPU_RECOVERY_S = 10.0  # CANN asks for this time after a killed process, and otherwise fails with EJ0001.
MAX_DEVICE_WAIT_S = 50.0  # After this time, the workers start in any case.


class LastWorkers(NamedTuple):
    ended_at: float = -math.inf
    devices: frozenset[str] = frozenset()
    """The kinds of device that they had initialized."""
    have_exited_cleanly: bool = True


def why_devices_are_busy(last: LastWorkers, holders: Collection[int], now: float) -> str:
    """Return what the next workers wait for, or "". The ``holders`` are old processes that still have a device."""
    if not last.devices or now >= last.ended_at + MAX_DEVICE_WAIT_S:
        return ""
    if holders:
        return f"waiting up to {MAX_DEVICE_WAIT_S:g} s until the processes {sorted(holders)} have freed their devices"
    if "npu" in last.devices and not last.have_exited_cleanly and now < last.ended_at + NPU_RECOVERY_S:
        return f"waiting up to {NPU_RECOVERY_S:g} s until CANN has freed the NPUs of the last workers"
    return ""
