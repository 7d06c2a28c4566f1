"""An agent that probes its store gets a reply that is too slow for its usual requests."""

from datetime import timedelta

import pytest
from torch.distributed import DistStoreError, HashStore
from torch.distributed.elastic.rendezvous import RendezvousConnectionError

from rallypoint.impl.agent.job.record import JobStore
from rallypoint.impl.core.outage import POLL_TIMEOUT_S


class SlowStore(HashStore):
    def compare_set(self, *request):
        if self.timeout < timedelta(seconds=3):
            raise DistStoreError("timed out")
        return super().compare_set(*request)


def test_only_a_probe_outwaits_a_reply_of_three_seconds():
    store = SlowStore()
    store.set_timeout(timedelta(seconds=POLL_TIMEOUT_S))
    job = JobStore(store)
    job.probe()
    with pytest.raises(RendezvousConnectionError):
        job.read_record()
