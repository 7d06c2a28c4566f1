"""How this node was launched, in the terms of ``model/job/identity.py``."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable
from contextlib import suppress

from torch.distributed.elastic.rendezvous import RendezvousConnectionError

from rallypoint.impl.agent.record import JobStore
from rallypoint.impl.core.handler import AnyHandler
from rallypoint.model.job.identity import Launch, is_later_slurm_launch


def describe_launch(role: str, entrypoint: object, args: Iterable[object]) -> Launch:
    """Describe a launch by short digests, because a command line may hold secrets."""
    words = (repr(word).encode(errors="replace") for word in _split_command(entrypoint, list(args)))
    return Launch(role, tuple(hashlib.blake2b(word, digest_size=4).hexdigest() for word in words), _slurm_launch())


def successor_run_id(handler: AnyHandler) -> str:
    """Return a new run id if an earlier step or attempt of this Slurm job has closed the handler's run, or else ""."""
    slurm = _slurm_launch()
    with suppress(RendezvousConnectionError):
        if slurm and handler.rendezvous.is_closed():
            job = JobStore(handler.rendezvous.job_store())
            if is_later_slurm_launch(slurm, job.read_roster(job.read_record().round_id).launches):
                return f"{handler.run_id}-restart{slurm[1]}-step{slurm[2]}"
    return ""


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
