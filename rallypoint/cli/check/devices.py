"""The devices on which the workers of ``rallypoint check`` compute."""

from __future__ import annotations

import math
from collections.abc import Collection
from contextlib import closing

import click

from rallypoint.cli.shared.progress import activity
from rallypoint.testing.devices.kinds import Devices, kind_of
from rallypoint.testing.handlers.first_group import form_first_group
from rallypoint.testing.handlers.machine import RendezvousMachine
from rallypoint.testing.handlers.machine_runner import MAX_DEVICES
from rallypoint.testing.processes.fork_server import ForkServer

# These are the averages of the default run on the emulation, with two cores.
GROUPS_PER_RULE = 0.6
RULE_WITHOUT_GROUPS_S = 4.0


def find_devices(device: str, nproc: int | None) -> Devices:
    """Raises UnusableError if the devices are missing, and click.UsageError for ``nproc`` with shared ones."""
    kind = kind_of(device)
    if nproc is not None and not kind.is_leased:
        raise click.UsageError("--nproc is the number of NPUs: add --device npu, or leave it out")
    if not kind.is_accelerator:
        return kind.find()
    with activity(f"looking for {kind.noun}s, and preparing them"):
        return kind.find(nproc)


def time_first_group(devices: Devices) -> float:
    """Return the seconds that the most workers take to form a plain group. Raises UnusableError if they cannot."""
    kind = kind_of(devices.kind)
    with (
        activity(f"forming a plain {kind.collectives} group"),
        kind.reserve(devices.environment, devices.members) as environment,
        closing(ForkServer(devices.kind, environment)) as fork_server,
    ):
        return form_first_group(fork_server, devices.members)


def describe_duration(
    machines: Collection[type[RendezvousMachine]], examples: int, group_s: float, devices: Devices, processes: int
) -> str:
    """Say how long so many ``processes`` will need for the machines' real examples, if a group takes ``group_s``."""
    rule_s = GROUPS_PER_RULE * group_s + RULE_WITHOUT_GROUPS_S
    seconds = [group_s + examples * rule_s * len(machine.rules_on("real")) for machine in machines]
    kind = kind_of(devices.kind)
    at_once = max(1, min(devices.members // MAX_DEVICES, processes)) if kind.is_leased else processes
    lanes = [0.0] * at_once
    for each in seconds:
        lanes[lanes.index(min(lanes))] += each
    minutes = math.ceil(max(lanes) / 60)
    text = f"The real examples of the state machine will take about {minutes} minute{'s' * (minutes > 1)} in all"
    if kind.is_leased and at_once < len(machines):
        return f"{text}, because the backends take turns on the {kind.noun}s ({at_once} at a time)."
    return f"{text}."
