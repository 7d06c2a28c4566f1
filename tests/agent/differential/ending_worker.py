"""The worker of ``composed_endings.py``. In the first round it waits for its orders, and in any other it only saves."""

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


def start_uploads(node, case, now):
    for when, place in case["uploads"]:
        if when == now:
            name = f"{node} {when} {place}"
            upload = subprocess.Popen(["sh", "-c", UPLOAD, name], start_new_session=place == "detached")
            note(f"{name} has started", upload.pid)


def main(node, case):
    def handle(*_):
        if case["saves_on_signal"]:
            Path("model").write_text("first")
        start_uploads(node, case, "handler's")
        sys.exit(1)

    if f" {node[0]} trains\n" not in Path("facts").read_text():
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
