"""However a script arranges its loops, a fault changes nothing in what it saves."""

import os
import signal
import tempfile
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from forked_workers import ForkedJob

from rallypoint.testing.processes.network import isolated
from rallypoint.worker import rounds

pytestmark = pytest.mark.ci


class Script:
    def __init__(self, body, has_fault):
        self.has_fault = has_fault
        self.model = torch.nn.ParameterList([torch.zeros(1)])
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1)
        state = {"model": self.model, "optimizer": self.optimizer}
        if "scheduler" in body.__name__:
            self.scheduler = state["scheduler"] = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        for self.round in rounds(state, backend="gloo"):
            with self.round:
                body(self, self.round)

    def step(self, **options):
        self.model[0].grad = torch.ones(1)
        with self.round.commit(**options):
            self.optimizer.step()

    def fault(self, step):
        if self.has_fault and (self.round.step, self.round.rank, os.environ["RALLYPOINT_ROUND"]) == (step, 0, "1"):
            os.kill(os.getpid(), signal.SIGKILL)

    def save(self, name="model"):
        if self.round.rank == 0:
            torch.save(self.model[0], f"{name}.pt")


def last_save_before_the_last_step(script, round):
    for _ in round.steps(10):
        script.step()
        if round.step % 4 == 0:
            script.fault(8), script.save()


def evaluation_after_a_break(script, round):
    for _ in round.steps(10):
        script.step()
        if round.step % 4 == 0:
            break
    script.fault(4), dist.barrier(), script.save()


def own_loop_with_its_save_inside(script, round):
    for _ in range(round.step, 4):
        script.step(), script.fault(4), script.save()


def shards_of_unequal_length(script, round):
    for _ in zip(range(4 + round.rank), round.steps(4), strict=False):
        script.fault(2), script.step()
    script.save()


def steps_that_set_their_number(script, round):
    for step in round.steps(4, after_step=lambda _: (script.fault(2), script.save(round.step))):
        script.step(step=step + 2)


def after_step_for_each_epoch(script, round):
    for epoch in range(round.step // 2, 3):
        for _ in round.steps(2 * epoch + 2, after_step=lambda _, name=epoch: (script.fault(2), script.save(name))):
            script.step()


def scheduler_after_epochs_that_are_not_skipped(script, round):
    for epoch in range(3):
        for _ in round.steps(2 * epoch + 2):
            script.fault(5), script.step()
        script.scheduler.step()
    script.save()


def scheduler_in_a_commit_of_its_own(script, round):
    for epoch in range(round.step // 2, 3):
        for _ in round.steps(2 * epoch + 2, after_step=id):
            script.step()
        script.fault(4)
        with round.commit(step=round.step):
            script.scheduler.step()
    script.save()


@pytest.mark.parametrize(
    "body",
    [
        last_save_before_the_last_step,
        evaluation_after_a_break,
        own_loop_with_its_save_inside,
        shards_of_unequal_length,
        steps_that_set_their_number,
        after_step_for_each_epoch,
        scheduler_after_epochs_that_are_not_skipped,
        scheduler_in_a_commit_of_its_own,
    ],
)
@isolated(120)
def test_a_fault_changes_no_saved_result(body):
    results = []
    for has_fault in False, True:
        os.chdir(tempfile.mkdtemp())
        job = ForkedJob(partial(Script, body, has_fault), 2)
        assert job.run(), Path("log").read_text()
        assert (len(job.ports) > 1) == has_fault
        results.append({path.name: torch.load(path).item() for path in Path().glob("*.pt")})
    assert results[0] == results[1] != {}, Path("log").read_text()
