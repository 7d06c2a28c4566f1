"""Measures what it costs that a checkpoint is stored before it is marked.

    python benchmarks/checkpoint_sync.py [--folder .] [--megabytes 1000] [--repeats 5]

Three ways to save one tensor take turns in the folder. Each begins with nothing left to write, and deletes nothing.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import time
from pathlib import Path

import torch

from rallypoint.checkpoints import find_checkpoint, new_checkpoint


def save_alone(state: torch.Tensor, folder: Path) -> None:
    torch.save(state, folder / "state.pt")


def save_and_sync(state: torch.Tensor, folder: Path) -> None:
    save_alone(state, folder)
    with (folder / "state.pt").open("rb") as file:
        os.fsync(file.fileno())


def save_checkpoint(state: torch.Tensor, folder: Path) -> None:
    with new_checkpoint(folder, 1) as checkpoint:
        save_alone(state, checkpoint)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", default=".", help="a folder on the file system to measure")
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--repeats", type=int, default=5)
    args = parser.parse_args()
    state = torch.rand(args.megabytes * 10**6 // 4)
    ways = {"torch.save": save_alone, "torch.save and fsync": save_and_sync, "new_checkpoint": save_checkpoint}
    seconds: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(args.repeats):
        for name, save in ways.items():
            with tempfile.TemporaryDirectory(dir=args.folder) as folder:
                find_checkpoint(folder)
                os.sync()
                began = time.perf_counter()
                save(state, Path(folder))
                seconds[name].append(time.perf_counter() - began)
    for name, times in seconds.items():
        median = statistics.median(times)
        ratio = median / statistics.median(seconds["torch.save"])
        print(f"{name}: {median:.3f} s ({min(times):.3f} to {max(times):.3f}), {ratio:.2f} times torch.save")


if __name__ == "__main__":
    main()
