"""On every backend, a round's store serves a process group."""

from __future__ import annotations

import gc
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch.distributed as dist
from handler_runs import Node, meet, only_c10d, resources

from rallypoint.defects.stage import wait_until

pytestmark = pytest.mark.ci


def test_a_process_group_can_clone_the_store_of_an_earlier_round(node: Node) -> None:
    handler = node(1, 1)
    store = dist.PrefixStore("group", handler.next_rendezvous().store)
    handler.next_rendezvous()
    clone = store.clone()
    gc.collect()
    assert [clone.add("count", 1), store.add("count", 1), clone.clone().add("count", 1)] == [1, 2, 3]


@only_c10d
@pytest.mark.skipif(not hasattr(dist.ProcessGroup, "split_group"), reason="this torch cannot split a group")
def test_a_group_on_the_store_can_be_split(node: Node) -> None:
    dist.init_process_group("cpu:gloo", store=node(1, 1).next_rendezvous().store, rank=0, world_size=1)
    try:
        assert dist.group.WORLD.split_group([0]).size() == 1
    finally:
        dist.destroy_process_group()


@only_c10d
def test_a_clone_waits_beside_its_store_and_clones_use_up_no_sockets(node: Node, pool: ThreadPoolExecutor) -> None:
    store = dist.PrefixStore("group", node(1, 1).next_rendezvous().store)
    waiting = pool.submit(store.clone().get, "key")
    assert not wait_until(waiting.done, 0.2)
    store.clone().set("key", "value")
    assert waiting.result(10) == b"value"
    before = resources()
    assert [store.clone().add("count", 1) for _ in range(50)][-1] == 50
    assert resources() <= before


@pytest.mark.skipif(not hasattr(dist, "QueueEmptyError"), reason="this torch has no queues")
def test_the_members_share_the_queues_of_their_round(node: Node, pool: ThreadPoolExecutor) -> None:
    handlers = [node(2, 2), node(2, 2)]
    one, other = (info.store for info in meet(pool, *handlers))
    first = pool.submit(other.queue_pop, "jobs")
    for value in ("a", b"", "c", "d"):
        one.queue_push("jobs", value)
    assert [first.result(30), one.queue_len("jobs"), one.queue_pop("jobs"), other.queue_pop("jobs", False)] == [
        b"a",
        3,
        b"",
        b"c",
    ]
    later = meet(pool, *handlers)[0].store
    assert later.queue_len("jobs") == 0
    with pytest.raises(dist.QueueEmptyError):
        later.queue_pop("jobs", block=False)
    later.set_timeout(timedelta(seconds=0.2))
    with pytest.raises(dist.DistStoreError):
        later.queue_pop("jobs")
