"""An agent keeps nothing of its earlier rounds."""

import gc
import logging
import os
import sys
from pathlib import Path

import pytest
from samples import slow_except
from whole_jobs import Job

from rallypoint.impl.agent.elastic_agent import RallypointAgent
from rallypoint.model.agent.job.roster import MAX_HISTORY_ROUNDS
from rallypoint.model.core import codec
from rallypoint.testing.agent.jobs.torchrun_job import BACKENDS, C10D
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci
# A request that another thread has in flight adds about 20 blocks to a count. One block per round must exceed that.
FIRST, ROUNDS, SAMPLES = MAX_HISTORY_ROUNDS + 2, 70, 6


def count_before_each_round():
    join = RallypointAgent._join

    def counted(agent):
        codec._parse.cache_clear()  # It is bounded, but which texts it holds depends on the timing.
        gc.collect()
        sys._clear_type_cache()  # CPython keeps up to 4,096 names of attributes there.
        with Path(f"{os.environ['JOB_NODE']}.counts").open("a") as file:
            print(sys.getallocatedblocks(), len(os.listdir("/proc/self/fd")), file=file)
        return join(agent)

    logging.disable()  # pytest keeps every record.
    gc.freeze()
    RallypointAgent._join = counted


@pytest.mark.parametrize("backend", slow_except(BACKENDS, C10D))
@isolated(300)
def test_neither_the_objects_nor_the_files_of_an_agent_grow_with_the_rounds(backend):
    job = Job(backend, "2", f"--max-restarts={FIRST + ROUNDS + SAMPLES}")
    job.command = ["false"]
    for node in "AB":
        job.start(node, prepare=count_before_each_round)
    for agent in job.agents.values():
        agent.join()
    job.ends(A=1, B=1)
    for node in "AB":
        counts = [tuple(map(int, line.split())) for line in (job.path / f"{node}.counts").read_text().splitlines()]
        blocks, files = (min(it[-SAMPLES:]) - min(it[FIRST : FIRST + SAMPLES]) for it in zip(*counts, strict=True))
        assert len(counts) > FIRST + ROUNDS + SAMPLES
        assert blocks < ROUNDS
        assert files < SAMPLES
