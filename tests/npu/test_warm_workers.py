"""Warm workers and hang detection with torch_npu and hccl."""

import os

import pytest
from warm_and_hung import check_warm_workers_and_a_hang

from rallypoint.live.processes.network import isolated
from rallypoint.npu.pool import lease_devices


@pytest.mark.ci
@isolated(400)
def test_warm_workers_train_on_hccl_and_a_hung_rank_is_named(cann):
    variables = {**cann.environment, "DEVICE": "npu", "TORCH_DEVICE_BACKEND_AUTOLOAD": "1"}
    del variables["TORCH_HCCL_ASYNC_ERROR_HANDLING"]  # The flight recorder needs the watchdog, which checks turn off.
    with lease_devices(variables, 2) as leased:
        check_warm_workers_and_a_hang(lambda: os.environ.update(leased))
