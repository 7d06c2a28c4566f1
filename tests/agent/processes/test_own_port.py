"""A script that names its own port would wait for half an hour, so it gets the remedy at once."""

import pytest
from warm_starts import WarmJob

from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci


@isolated(200)
def test_a_script_with_its_own_port_is_told_the_option_while_it_waits():
    script = """
        import torch.distributed as dist
        dist.init_process_group("gloo", "tcp://127.0.0.1:23456", rank=0, world_size=1)
    """
    WarmJob(C10D, "1").runs(script, "A").says("A", "--master-port=23456")
