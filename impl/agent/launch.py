"""How this node was launched, in the terms of ``model/agent/job/identity.py``."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime

from torch.distributed.elastic.rendezvous import RendezvousConnectionError

from rallypoint.impl.agent.job.record import JobStore
from rallypoint.impl.agent.stable_repr import stable_repr
from rallypoint.impl.core.handler import AnyHandler
from rallypoint.model.agent.job.identity import Launch, find_differing_words, is_later_slurm_launch
from rallypoint.model.agent.job.launch_time import remove_launch_time

MAX_SHOWN_WORDS = 3
MAX_SHOWN_LENGTH = 100

_SECRET = re.compile("key|token|secret|passw|credential|auth|://.*@", re.IGNORECASE)


def describe_launch(role: str, entrypoint: object, args: Iterable[object]) -> Launch:
    """Describe a launch by short digests, because a command line may hold secrets."""
    command = _split_command(entrypoint, list(args))
    words, stable = [repr(word) for word in command], [stable_repr(word) for word in command]
    undated = remove_launch_time(stable, datetime.now().astimezone())
    return Launch(
        role, _digests(words), _slurm_launch(), _digests(undated if undated != words else ()), _digests(stable)
    )


def describe_difference(mine: Launch, launches: Iterable[Launch], entrypoint: object, args: Iterable[object]) -> str:
    """Say in which words this node's command differs from the job's. Of that one, only digests are known."""
    words = [str(word) for word in _split_command(entrypoint, list(args))]
    parts: list[str] = []
    for index in find_differing_words(mine, launches)[:MAX_SHOWN_WORDS]:
        if index >= len(words):
            return ", ".join([*parts, "arguments that it lacks"])
        is_secret = index > 1 and _SECRET.search(" ".join(words[max(2, index - 1) : index + 1]))
        name = ("its program", "its program's folder")[index] if index < 2 else f"argument {index - 1}"
        parts.append(name if is_secret else f"{name} ({words[index][:MAX_SHOWN_LENGTH]})")
    return ", ".join(parts)


def read_launches(handler: AnyHandler) -> tuple[Launch, ...]:
    """Return how the nodes of the run's latest round were launched, or nothing if the store cannot be reached."""
    with suppress(RendezvousConnectionError):
        job = JobStore(handler.rendezvous.job_store())
        return job.read_roster(job.read_record().round_id).launches
    return ()


def successor_run_id(handler: AnyHandler) -> str:
    """Return a new run id if an earlier step or attempt of this Slurm job has closed the handler's run, or else ""."""
    slurm = _slurm_launch()
    with suppress(RendezvousConnectionError):
        if slurm and handler.rendezvous.is_closed() and is_later_slurm_launch(slurm, read_launches(handler)):
            return f"{handler.run_id}-restart{slurm[1]}-step{slurm[2]}"
    return ""


def _digests(words: Iterable[str]) -> tuple[str, ...]:
    return tuple(hashlib.blake2b(word.encode(errors="replace"), digest_size=4).hexdigest() for word in words)


def _split_command(entrypoint: object, args: list[object]) -> list[object]:
    """Return the program's name, its folder, and its arguments. torchrun runs a script as ``python -u SCRIPT``."""
    if not isinstance(entrypoint, str):
        return [getattr(entrypoint, "__qualname__", ""), "", *args]
    program, words = entrypoint, [str(word) for word in args]
    if words[:1] == ["-u"] and words[1:]:
        program, *words = words[2:] if words[1] == "-m" and words[2:] else words[1:]
    folder, name = os.path.split(os.path.abspath(program))
    return [name, folder, *words]


def _slurm_launch() -> tuple[str, ...]:
    job_id = os.environ.get("SLURM_JOB_ID")
    return (job_id, os.environ.get("SLURM_RESTART_COUNT", "0"), os.environ.get("SLURM_STEP_ID", "")) if job_id else ()
