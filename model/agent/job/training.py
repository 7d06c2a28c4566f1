"""The steps of ``system.py`` that the workers of a member take: they save, hang, and end."""

from __future__ import annotations

from collections.abc import Iterator

from rallypoint.model.agent.job import FAILED, SUCCEEDED, abstraction
from rallypoint.model.agent.job.evidence import OWN, PEER, WAITED
from rallypoint.model.agent.job.record import RUNNING
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.agent.job.state import FATAL, Store, Worker
from rallypoint.model.relation import Move


def worker_moves(rules: Rules, store: Store, worker: Worker) -> Iterator[Move]:
    name = worker.id
    is_hanging = store.hangs and store.culprit == name
    if worker.workers != RUNNING or worker.leaving or worker.given.round != store.record.round or is_hanging:
        return
    collapsed = store._replace(collapsed=True)
    yield Move("WorkersSucceed", store, worker._replace(workers=SUCCEEDED), "finishes")
    yield Move("WorkersExitFatally", collapsed, worker._replace(workers=FAILED, failure=FATAL), "fatal_exits")
    if abstraction.forwards_signal(rules, store.record):
        yield Move("WorkersObeySignal", collapsed, worker._replace(workers=FAILED, failure=PEER))
    if name in store.saving:
        yield Move("EndSave", store._replace(saving=store.saving - {name}), worker)
    elif store.record.phase == RUNNING:
        yield Move("BeginSave", store._replace(saving=store.saving | {name}), worker, "saves")
    if store.collapsed:
        yield Move("WorkersFailWithPeer", store, worker._replace(workers=FAILED, failure=PEER))
    elif store.hangs:
        yield Move("WorkersTimeOut", collapsed, worker._replace(workers=FAILED, failure=WAITED), "failures")
    else:
        failed = worker._replace(workers=FAILED, failure=OWN)
        yield Move("WorkersFail", collapsed._replace(culprit=name), failed, "failures")
        yield Move("WorkersHang", store._replace(culprit=name, hangs=True), worker, "hangs")
