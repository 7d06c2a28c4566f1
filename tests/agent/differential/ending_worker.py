"""The worker of ``composed_endings.py``. In the first round it waits for its orders, and in any other it only saves."""

import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from composed_worker import STEP_S, note

UPLOAD = 'flock --shared servers.lock true && printf weights > "$0.uploaded"'
"""It is idle until the test lets it go on, like one that waits for a server."""


WITH_TORCH = """if True:
    import mmap, os, subprocess, sys
    (file := open("libtorch.so", "a+b")).truncate(1)
    library = mmap.mmap(file.fileno(), 1)
    os.wait() if os.fork() else subprocess.call(sys.argv[1:])
"""
"""From outside, this looks like an import of torch, and it takes no time. A fork does the work, as in a pool."""


def start_upload(name, kind, is_detached):
    if kind == "fork":
        if pid := os.fork():
            return pid
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if is_detached:
            os.setsid()
        fcntl.flock(os.open("servers.lock", os.O_RDONLY), fcntl.LOCK_SH)
        Path(f"{name}.uploaded").write_text("weights")
        os._exit(0)
    command = ["sh", "-c", UPLOAD, name]
    if kind == "torch":
        command = [sys.executable, "-S", "-c", WITH_TORCH, *command]
    return subprocess.Popen(command, start_new_session=is_detached).pid


def start_uploads(node, case, now):
    for when, place, kind in case["uploads"]:
        if when == now:
            name = f"{node} {when} {place} {kind}"
            note(f"{name} has started", start_upload(name, kind, place == "detached"))


def main(node, case):
    def handle(*_):
        if case["saves_on_signal"]:
            Path("model").write_text("first")
        start_uploads(node, case, "handler's")
        sys.exit(1)

    if f" {node[0]} trains\n" not in Path("facts").read_text():
        if any(kind == "torch" for *_, kind in case["uploads"]):  # Only beside a known rank is that no trainer.
            import torch.distributed as dist

            dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        signal.signal(signal.SIGTERM, handle)
        start_uploads(node, case, "early")
        note(f"{node} trains")
        while not os.path.exists("finish"):
            if os.path.exists(f"{node} fails"):
                raise OSError("the download of the data has failed")
            time.sleep(STEP_S)
    Path("model").write_text("second" if node.endswith("2") else "first")


if __name__ == "__main__":
    main(os.environ["JOB_NODE"], json.loads(Path("case.json").read_text()))
