"""A program that drives a handler by itself, without torchrun. Start it once for each node.

    python examples/embedded_loop.py --backend c10d --endpoint node-1:29400

The nodes count to ``--steps`` together, while others come and go. Ctrl-C or SIGTERM lets a node leave.
"""

import argparse
import signal
import time
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed.elastic.rendezvous import RendezvousClosedError, RendezvousParameters

from rallypoint.impl.dynamic_rendezvous import create_c10d_handler, create_etcd_v2_handler
from rallypoint.impl.etcd_rendezvous import create_etcd3_handler, create_rdzv_handler

FACTORIES = {
    "c10d": create_c10d_handler,
    "etcd": create_rdzv_handler,
    "etcd3": create_etcd3_handler,
    "etcd-v2": create_etcd_v2_handler,
}


def maximum(number: int, device: str) -> int:
    """Return the largest of all members' numbers."""
    tensor = torch.tensor([number], dtype=torch.int32, device=device)
    dist.all_reduce(tensor, dist.ReduceOp.MAX)
    return int(tensor.item())


def work(handler, steps: int, device: str) -> None:
    step, collectives = 0, "hccl" if device == "npu" else "gloo"
    while step < steps:
        info = handler.next_rendezvous()
        try:
            # torch names a group by this count, which a failed attempt leaves higher than a newcomer's.
            dist.distributed_c10d._world.group_count = 0
            dist.init_process_group(
                collectives, store=info.store, rank=info.rank, world_size=info.world_size, timeout=timedelta(seconds=60)
            )
            step = maximum(step, device)  # Rank 0 may be a newcomer, so take the state that has come furthest.
            print(f"rank {info.rank} of {info.world_size} begins at step {step}", flush=True)
            # The members learn of a change at different moments, so they agree on the step at which they stop.
            while step < steps and not maximum(handler.num_nodes_waiting(), device):
                time.sleep(0.1)  # Your work goes here.
                step += 1
        except RuntimeError as error:
            print(f"joining again, because a collective has failed: {error}", flush=True)
        finally:
            if dist.is_initialized():
                dist.destroy_process_group()
    print(f"done at step {step}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--backend", choices=FACTORIES, default="c10d")
    parser.add_argument("--endpoint", default="localhost:29400")
    parser.add_argument("--run-id", default="embedded")
    parser.add_argument("--nodes", type=int, nargs=2, default=(1, 4), metavar=("MIN", "MAX"))
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--device", choices=["cpu", "npu"], default="cpu")
    args = parser.parse_args()
    if args.device == "npu":
        import torch_npu  # noqa: F401
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    parameters = RendezvousParameters(args.backend, args.endpoint, args.run_id, *args.nodes, last_call_timeout=1)
    handler = FACTORIES[args.backend](parameters)
    try:
        work(handler, args.steps, args.device)
    except KeyboardInterrupt:
        handler.leave()
        print("left, and the others go on", flush=True)
    except RendezvousClosedError as error:
        raise SystemExit(str(error)) from None
    finally:
        handler.shutdown()  # A member that is done closes the run here, so that no standby goes on waiting.


if __name__ == "__main__":
    main()
