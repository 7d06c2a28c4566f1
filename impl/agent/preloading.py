"""Lets the warm interpreters of ``preload=true`` learn, from this node's worker or from those of the job."""

from __future__ import annotations

import hashlib
import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from torch.distributed import DistError
from torch.distributed.elastic.rendezvous import RendezvousError

from rallypoint.impl.core.rendezvous import AnyRendezvous
from rallypoint.impl.job.imports import SharedImports
from rallypoint.impl.workers.spares import Spares
from rallypoint.model.job.identity import Launch
from rallypoint.model.workers.imports import LEARN_INTERVAL_S, MAX_LIST_BYTES, SHARE_INTERVAL_S

logger = logging.getLogger(__name__)


@contextmanager
def learning_imports(spares: Spares, rendezvous: AnyRendezvous, launch: Launch) -> Iterator[None]:
    """This works in a thread, because a standby is blocked in its rendezvous."""
    if not spares.is_learning:
        yield
        return
    done = threading.Event()
    thread = threading.Thread(
        target=_learn, args=(spares, rendezvous, launch, done), name="rallypoint-learn", daemon=True
    )
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join(SHARE_INTERVAL_S)


def _learn(spares: Spares, rendezvous: AnyRendezvous, launch: Launch, done: threading.Event) -> None:
    """The first node of a role publishes the list, and does so in every round, because the store may be a new one."""
    shared, published = None, None
    while not done.wait(LEARN_INTERVAL_S if spares.starts else SHARE_INTERVAL_S):
        identity = launch.role, launch.undated or launch.stable, spares.script_digest
        program = hashlib.sha256(repr(identity).encode()).hexdigest()[:16]
        try:
            shared = shared or SharedImports(rendezvous.job_store())
            text = spares.learn(b"" if spares.starts else shared.fetch(program, MAX_LIST_BYTES))
            if spares.has_first_rank and text and (news := (spares.starts, text)) != published:
                shared.publish(program, text)
                published = news
        except (RendezvousError, DistError, OSError) as error:
            logger.debug("preload will try again to learn the workers' imports: %s", error)
