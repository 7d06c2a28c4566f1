"""Runs train.py on three local nodes, kills one, adds one, terminates one, and shows the loss continuing."""

import argparse
import os
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

TRAIN = Path(__file__).with_name("train.py")
STEPS = 1000
TIMEOUT_S = 300


class Demo(ExitStack):
    """Starts nodes, prints what they log, and ends them when the block is left."""

    def __init__(self, backend: str, endpoint: str, checkpoints: Path | None) -> None:
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.output = self.enter_context((self.folder / "log").open("a"))
        self.unread = self.enter_context((self.folder / "log").open())
        self.shown: set[str] = set()
        self.nodes: dict[int, subprocess.Popen] = {}
        self.options = ["--nnodes=2:3", f"--rdzv-backend={backend}", f"--rdzv-endpoint={endpoint}"]
        self.options.append(f"--rdzv-id=demo-{secrets.token_hex(4)}")
        self.script = [str(TRAIN), f"--steps={STEPS}", f"--checkpoints={checkpoints or self.folder}"]

    def start(self, number: int) -> None:
        """Start one node. On one machine, an address of its own stands for a host of its own."""
        torchrun = [sys.executable, "-m", "torch.distributed.run", *self.options, f"--local-addr=127.0.0.{number}"]
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "TMPDIR": str(self.folder), "GLOO_SOCKET_IFNAME": "lo"}
        environment.pop("LOGLEVEL", None)
        node = subprocess.Popen([*torchrun, *self.script], env=environment, stdout=self.output, stderr=self.output)
        self.callback(node.wait)
        self.callback(node.kill)
        self.nodes[number] = node

    def follow(self, until: str) -> None:
        """Print the loss and the job's story up to the line that contains ``until``."""
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            has_ended, line = self.nodes[1].poll() is not None, self.unread.readline()
            text = line.rpartition("] ")[2].partition("; this node")[0].strip()
            if text.startswith(("step ", "rallypoint: round", "rallypoint: the job")) and text not in self.shown:
                self.shown.add(text)
                print(text, flush=True)
            if until in line:
                return
            if not line and has_ended:
                break
            time.sleep(0 if line else 0.05)
        sys.exit(f"{(self.folder / 'log').read_text()}\nThe demo has failed while it waited for {until!r}.")


def free_endpoint() -> str:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--etcd", metavar="HOST:PORT", help="use rallypoint-etcd3 there instead of rallypoint-c10d")
    parser.add_argument("--checkpoints", type=Path, help="an empty folder in which the checkpoints are kept")
    args = parser.parse_args()
    backend = "rallypoint-etcd3" if args.etcd else "rallypoint-c10d"
    with Demo(backend, args.etcd or free_endpoint(), args.checkpoints) as demo:
        print("--- starting nodes 127.0.0.1, 127.0.0.2 and 127.0.0.3")
        demo.start(1)
        demo.follow("rallypoint: joining")  # The first node on the endpoint's machine hosts the store.
        demo.start(2)
        demo.start(3)
        demo.follow("on 3 workers")
        print("--- killing node 127.0.0.3")
        demo.nodes[3].kill()
        demo.follow("on 2 workers")
        print("--- adding node 127.0.0.4")
        demo.start(4)
        demo.follow("on 3 workers")
        print("--- sending SIGTERM to node 127.0.0.2")
        demo.nodes[2].terminate()
        demo.follow("on 2 workers")
        demo.follow("the job has succeeded")
        return demo.nodes[1].wait(TIMEOUT_S) or demo.nodes[4].wait(TIMEOUT_S)


if __name__ == "__main__":
    sys.exit(main())
