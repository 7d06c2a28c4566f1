"""One job with real process groups, for ``preload`` and ``hang_timeout`` on each kind of device."""

import os

from scripts import ScriptJob

from rallypoint.testing.agent.jobs.torchrun_job import C10D

SCRIPT = """
    if ROUND > 1:
        say("restarted"), sys.exit()
    is_warm = "torch" in sys.modules
    import torch, torch.distributed as dist
    from rallypoint.worker import long_phase
    DEVICE = os.environ["DEVICE"]
    if DEVICE == "npu":
        import torch_npu
        torch.npu.set_device(RANK)
    dist.init_process_group({"cpu": "gloo", "npu": "hccl"}[DEVICE])

    def train(steps):
        for _ in range(steps):
            total = torch.tensor([RANK + 1.0], device=DEVICE)
            dist.all_reduce(total)
            assert total.item() == 3

    def read_a_damaged_disk():
        with long_phase():  # No limit applies in here, however slow the machine is.
            train(20)
            say("trained", is_warm=is_warm)
        time.sleep(600 * RANK)

    read_a_damaged_disk()
    train(1)
"""


def check_warm_workers_and_a_hang(prepare):
    """``prepare`` sets up an agent's environment, which names the DEVICE."""
    os.environ["TORCH_ELASTIC_SHUTDOWN_TIMEOUT"] = "600"  # An older torchrun has no option for it.
    job = ScriptJob(C10D, "2", "--max-restarts=1", conf="preload=torch,hang_timeout=2")
    job.runs(SCRIPT, "AB", prepare=prepare)
    job.hears("trained", 2, is_warm=True, round=1)
    job.says("B", "the stacks of rank 1")
    job.says("B", "in read_a_damaged_disk")
    job.says("A", "a worker hung on 127.0.0.2 (restart 1 of 1): rank 1")
    job.ends(A=0, B=0)
    assert len(job.said("restarted")) == 2
