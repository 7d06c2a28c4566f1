"""Saves processor time in workers that are forks of a test, and changes nothing that they compute."""

import importlib
import importlib.metadata
import os
from contextlib import suppress
from functools import cache

LATE_IMPORTS = (
    "encodings.idna",
    "numpy.ctypeslib",
    "torch._dynamo",
    "torch.distributed.algorithms.ddp_comm_hooks",
    "torch.profiler._cupti_monitor",
    "torch.utils.serialization",
    "rallypoint.impl.training.rounds.member",
)
"""A worker imports these only when it trains. Not every version of torch has all of them."""


def import_for_workers():
    for name in LATE_IMPORTS:
        with suppress(ModuleNotFoundError):
            importlib.import_module(name)


def keep_gloo_from_spinning():
    """Let no thread of this process or its descendants interrupt the one that has woken it.

    Otherwise gloo's thread spins while the interrupted one holds a lock, which doubles the cost of a collective.
    """
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def remember_installed_packages():
    """accelerate parses the metadata of these packages many times in each training."""
    importlib.metadata.metadata = cache(importlib.metadata.metadata)
    importlib.metadata.version = cache(importlib.metadata.version)
    for name in "datasets", "peft", "torch":
        with suppress(importlib.metadata.PackageNotFoundError):
            importlib.metadata.metadata(name), importlib.metadata.version(name)
