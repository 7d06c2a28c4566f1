"""Decides how long new workers wait for the devices that the last ones have used."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import NamedTuple

from rallypoint.model.agent.job.limits import Limits


class LastWorkers(NamedTuple):
    ended_at: float = -math.inf
    devices: frozenset[str] = frozenset()
    """The kinds of device that they had initialized."""
    have_exited_cleanly: bool = True


def why_devices_are_busy(last: LastWorkers, holders: Collection[int], now: float) -> str:
    """Return what the next workers wait for, or "". The ``holders`` are old processes that still have a device."""
    if not last.devices or now >= last.ended_at + Limits.device_wait_s:
        return ""
    if holders:
        awaited = f"the processes {sorted(holders)} have freed their devices"
        return f"waiting up to {Limits.device_wait_s:g} s until {awaited}"
    if "npu" in last.devices and not last.have_exited_cleanly and now < last.ended_at + Limits.npu_recovery_s:
        return f"waiting up to {Limits.npu_recovery_s:g} s until CANN has freed the NPUs of the last workers"
    return ""
