"""The part of ``rallypoint live`` that runs whole jobs."""

from __future__ import annotations

from rallypoint.cli.shared.live_parts import JOB_OPTIONS, Choices, Part, Tell
from rallypoint.testing.agent.campaign import search, summarize
from rallypoint.testing.agent.simulation.cluster import BACKENDS
from rallypoint.testing.agent.target import Target


def _run_whole_jobs(examples: int, choices: Choices, tell: Tell) -> str:
    """Jobs whose workers import torch are slower, so by default they are fewer and run on one backend."""
    device, environment = (choices.devices.kind, choices.devices.environment) if choices.devices else ("", None)
    names = choices.backends or (("rallypoint-etcd3",) if choices.endpoint or device else BACKENDS)
    targets = [Target(name, choices.endpoint, device, environment) for name in dict.fromkeys(names)]
    results = search(targets, choices.examples or (examples // 4 if device else examples), choices.seed, tell)
    return summarize(results, tell)


PARTS = {
    "jobs": Part(
        "whole torchrun jobs of real agents, with random faults",
        {"ci": 12, "nightly": 300, "deep": 2000},
        _run_whole_jobs,
        listens=True,
        options=JOB_OPTIONS,
    ),
}
