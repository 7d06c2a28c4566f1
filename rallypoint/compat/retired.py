"""Functions and constants of earlier releases that rallypoint itself no longer uses. ``moved.txt`` leads here."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Mapping
from copy import copy
from dataclasses import fields
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch.distributed.elastic.rendezvous import RendezvousParameters

    from rallypoint.compat.retired_jobs import Setting
    from rallypoint.impl.transport.etcd_address import Access
    from rallypoint.testing.results import Result

Progressing = Callable[[str], None]

LATER = frozenset({"closed_named", "members_decide", "outcome"})

# What PyTorch's dynamic handler reads, and what its backends read.
HANDLER_OPTIONS = frozenset(
    {
        "join_timeout",
        "last_call_timeout",
        "close_timeout",
        "heartbeat_timeout",
        "keep_alive_interval",
        "keep_alive_max_attempt",
        "cas_backoff_max_seconds",
    }
)
BACKEND_OPTIONS = frozenset(
    {
        "read_timeout",
        "protocol",
        "ssl_cert",
        "cert",
        "ssl_cert_key",
        "key",
        "ca_cert",
        "cacert",
        "username",
        "password",
        "password_file",
        "ttl",
    }
)
C10D_OPTIONS = frozenset({"read_timeout", "is_host", "store_type"})
# The names that torchrun itself and the documentation use, and those that the handler reads (defect B-J).
OTHER_NAMES = {"timeout": "join_timeout", "heartbeat": "heartbeat_timeout"}


WORKERS = "torchelastic/role_info/"
EXCHANGED = (WORKERS, "torchelastic/assigned_ranks/")


def with_known_options(
    params: RendezvousParameters, of_backend: frozenset[str] = BACKEND_OPTIONS
) -> RendezvousParameters:
    """The parameters under the names that our handler reads. Raises ValueError for an option nobody reads."""
    known = HANDLER_OPTIONS | of_backend
    unknown = sorted(set(params.config) - known - set(OTHER_NAMES))
    if unknown:
        names = ", ".join(sorted(known | set(OTHER_NAMES)))
        raise ValueError(f"unknown rendezvous option {', '.join(unknown)}; the known ones are {names}")
    config = {name: value for name, value in params.config.items() if name in known and value is not None}
    for name, meaning in OTHER_NAMES.items():
        if name in params.config:
            config.setdefault(meaning, params.config[name])
    changed = copy(params)
    changed.config = config
    return changed


def own_address(access: Access, local_addr: str | None) -> str:
    """Return "HOST:PORT" with a free port, at which rank 0 could serve the workers' store."""
    from rallypoint.impl.core.worker_store import WorkerStore

    return WorkerStore(access.endpoints[0], local_addr, serves=False).address()


def without_fsync(binary: str) -> list[str]:
    """Return the arguments that switch off fsync, if this etcd has them."""
    usage = subprocess.run([binary, "--help"], capture_output=True, text=True, timeout=30, check=False)
    return [flag for flag in ["--unsafe-no-fsync"] if flag in usage.stdout + usage.stderr]


def search_jobs(examples: int, seed: int, setting: Setting, backend: str, invariant: str = "") -> Result:
    from rallypoint.testing.campaign import search
    from rallypoint.testing.target import Target

    target = Target(backend, "", setting.device, {**os.environ, **setting.environment}, None, setting.release)
    result = search([target], examples, seed)[backend]
    result.violations = [violation for violation in result.violations if invariant in ("", violation.invariant)]
    return result


def search_all_backends(examples: int, seed: int) -> dict[str, Result]:
    from rallypoint.testing.campaign import search
    from rallypoint.testing.simulation import BACKENDS
    from rallypoint.testing.target import Target

    return search([Target(backend) for backend in BACKENDS], examples, seed)


def play_jobs_profile(examples: int, seed: int, tell: Callable[[str], object]) -> str:
    from rallypoint.testing.campaign import summarize

    return summarize(search_all_backends(examples, seed), tell)


def budget(kind: Any, constants: Mapping[str, Any]) -> Any:
    """Build a budget of the class ``kind`` from the constants. For example, LostReplies sets ``lost_replies``."""
    return kind(**{field.name: constants[field.name.title().replace("_", "")] for field in fields(kind)})


def sizes(kind: Any, constants: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that all protocols' configurations have besides the rules. ``kind`` is the budget's class."""
    others = {"others": tuple(constants["Others"]), "other_bounds": (constants["OtherMin"], constants["OtherMax"])}
    return {"workers": constants["N"], "budget": budget(kind, constants), **others}


def generous(budget: Any) -> dict[str, int]:
    """Return a constant that never limits a recorded run for each field of a model's ``Budget``."""
    return {field.name.title().replace("_", ""): 1_000 for field in fields(budget)}


def bounds(trace: Any) -> dict[str, int]:
    """Return a run's bounds on the world size, and those of the nodes that were started with other rules."""
    pairs = [(rules.min_workers, rules.max_workers) for rules in (trace.rules, *trace.others.values())]
    return dict(zip(("Min", "Max", "OtherMin", "OtherMax"), (*pairs[0], *pairs[-1]), strict=True))
