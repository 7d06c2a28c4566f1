"""Records one job of the dynamic rendezvous in this process, with each kind of fault."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.impl.core.trace import TRACE_VARIABLE
from rallypoint.impl.dynamic.client import StateClient
from rallypoint.impl.dynamic_rendezvous import create_c10d_handler, create_etcd_v2_handler
from rallypoint.model.dynamic.store import WRITES
from rallypoint.model.errors import Unavailable

BEAT = 1  # seconds
CREATE = {"rallypoint-c10d": create_c10d_handler, "rallypoint-etcd-v2": create_etcd_v2_handler}


def node(backend, endpoint, folder, low=2, high=3):
    options = {"last_call_timeout": 2, "join_timeout": 200, "keep_alive_interval": BEAT}
    options |= {"is_host": False} if backend == "rallypoint-c10d" else {}
    with mock.patch.dict(os.environ, {TRACE_VARIABLE: str(folder)}):
        return CREATE[backend](RendezvousParameters(backend, endpoint, "traced", low, high, "localhost", **options))


def told(*members):
    deadline = time.monotonic() + 200
    while 0 in [member.num_nodes_waiting() for member in members]:
        assert time.monotonic() < deadline, "a member was not told"
        time.sleep(0.05)


def first_replies_lost():
    """The first write of each kind is carried out, and not answered."""
    perform, kinds = StateClient.perform, dict.fromkeys(WRITES, True)

    def lossy(self, request, deadline):
        reply = perform(self, request, deadline)
        if kinds.pop(type(request), False):
            raise Unavailable("the reply was lost")
        return reply

    return mock.patch.object(StateClient, "perform", lossy)


def play(backend, endpoint, folder, forget):
    """Two nodes join, and a third is admitted and falls silent. The store loses its data. The two rejoin and close."""
    with first_replies_lost(), ThreadPoolExecutor(3) as pool:
        *two, third = (node(backend, endpoint, folder) for _ in range(3))

        def meet():
            return min(pool.map(lambda one: one.next_rendezvous().world_size, two))

        meet()
        late = pool.submit(third.next_rendezvous)
        told(*two)
        assert any(meet() == 3 for _ in range(5))  # on a busy machine it may miss a last call
        late.result()
        third._rdzv_impl._driver.release()
        told(*two)
        meet()
        told(third)
        forget()
        told(*two)
        meet()
        assert [one.shutdown() for one in (third, *two)] == [True] * 3
