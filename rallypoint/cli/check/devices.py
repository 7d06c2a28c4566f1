"""The devices on which the workers of ``rallypoint check`` compute."""

from __future__ import annotations

import math
import os
from collections.abc import Collection, Mapping
from contextlib import closing
from dataclasses import dataclass

import click

from rallypoint.cli.shared.progress import activity
from rallypoint.npu.pool import DEFAULT_TIMEOUT_S, lease_devices, start_timeout
from rallypoint.testing.handlers.first_group import form_first_group
from rallypoint.testing.handlers.machine import RendezvousMachine
from rallypoint.testing.handlers.machine_runner import MAX_DEVICES
from rallypoint.testing.handlers.tried import MAX_NODES
from rallypoint.testing.processes.fork_server import ForkServer

# These are the averages of the default run on the emulation, with two cores.
GROUPS_PER_RULE = 0.6
RULE_WITHOUT_GROUPS_S = 4.0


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
        return Devices(kind, "gloo", MAX_NODES, "devices: CPU, gloo", "NPU devices (see --device)", dict(os.environ))
    from rallypoint.npu.cann import find_cann

    with activity("looking for NPUs, or building their emulation"):
        cann = find_cann(nproc)
    slowdown = 10 * max(1, start_timeout() / DEFAULT_TIMEOUT_S)
    left = "real NPUs: memory, streams, speed and HCCL's own network" if cann.emulated else "more NPUs than these"
    return Devices(kind, "hccl", cann.devices, cann.text, left, dict(cann.environment), slowdown)


def time_first_group(devices: Devices) -> float:
    """Return the seconds that all NPUs take to form a plain hccl group. Raises UnusableError if they cannot."""
    with (
        activity("forming a plain hccl group"),
        lease_devices(devices.environment, devices.members) as environment,
        closing(ForkServer(devices.kind, environment)) as fork_server,
    ):
        return form_first_group(fork_server, devices.members)


def describe_duration(
    machines: Collection[type[RendezvousMachine]], examples: int, group_s: float, devices: int, processes: int
) -> str:
    """Say how long so many ``processes`` will need for the machines' real examples, if a group takes ``group_s``."""
    rule_s = GROUPS_PER_RULE * group_s + RULE_WITHOUT_GROUPS_S
    seconds = [group_s + examples * rule_s * len(machine.rules_on("real")) for machine in machines]
    at_once = max(1, min(devices // MAX_DEVICES, processes))
    lanes = [0.0] * at_once
    for each in seconds:
        lanes[lanes.index(min(lanes))] += each
    minutes = math.ceil(max(lanes) / 60)
    text = f"The real examples of the state machine will take about {minutes} minute{'s' * (minutes > 1)} in all"
    return text + (
        f", because the backends take turns on the NPUs ({at_once} at a time)." if at_once < len(machines) else "."
    )
