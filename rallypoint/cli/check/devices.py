"""The devices on which the workers of ``rallypoint check`` compute."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass

import click

from rallypoint.cli.shared.progress import activity
from rallypoint.npu.pool import DEFAULT_TIMEOUT_S, start_timeout
from rallypoint.testing.handlers.generator import MAX_HANDLERS


@dataclass(frozen=True, slots=True)
class Devices:
    """The devices on which the workers compute.

    ``text`` describes them in the report. A process that uses them needs ``environment``. A live job has at most so
    many ``members``.
    """

    kind: str
    collectives: str
    members: int
    text: str
    not_checked: str
    environment: Mapping[str, str]
    slowdown: float = 1.0
    """The factor for a part's time limit. NPUs start slowly, and the parts take turns on them."""


def find_devices(kind: str, nproc: int | None) -> Devices:
    """Raises UnusableError if there are fewer than ``nproc`` NPUs, and click.UsageError for ``nproc`` with CPUs."""
    if kind == "cpu":
        if nproc is not None:
            raise click.UsageError("--nproc is the number of NPUs: add --device npu, or leave it out")
        return Devices(kind, "gloo", MAX_HANDLERS, "devices: CPU, gloo", "NPU devices (see --device)", dict(os.environ))
    from rallypoint.npu.cann import find_cann

    with activity("looking for NPUs, or building their emulation"):
        cann = find_cann(nproc)
    slowdown = 10 * max(1, start_timeout() / DEFAULT_TIMEOUT_S)
    left = "real NPUs: memory, streams, speed and HCCL's own network" if cann.emulated else "more NPUs than these"
    return Devices(kind, "hccl", cann.devices, cann.text, left, dict(cann.environment), slowdown)
