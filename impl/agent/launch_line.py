"""Finds out whether torchrun is the launcher, and what its user has typed.

torchrun passes ``--master-addr``, ``--master-port`` and ``--node-rank`` only to ``static``. It has no other way to hand
them over, so they are read from the argument of the running call of its ``run``.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
import traceback
from collections.abc import Iterable, Sequence
from types import FrameType
from typing import NamedTuple

from rallypoint.impl.agent.stable_repr import stable_repr

DEFAULT_MASTER = ("127.0.0.1", 29500)
MAX_PORT = 65535
LAUNCH_FUNCTION = ("torch.distributed.launcher.api", "launch_agent")


class LaunchLine(NamedTuple):
    """The options that the user has given. ``master`` is "HOST:PORT" if the line can be one of ``static``."""

    master: str = ""
    master_port: int | None = None
    node_rank: int | None = None
    is_master: bool = False
    """Whether the job has a fixed size, and this is its only node or one with ``--node-rank=0``."""


def read_launch_line(min_nodes: int, max_nodes: int) -> LaunchLine:
    """Return the options of the torchrun that calls this. They are all unset under any other launcher."""
    args = torchrun_arguments()
    if args is None:
        return LaunchLine()
    host, port = args.master_addr, int(args.master_port)
    if not 0 <= port <= MAX_PORT:
        raise ValueError(f"--master-port={port}: it must be a port from 0 to {MAX_PORT}")
    has_port = port != DEFAULT_MASTER[1] or is_given("master-port", args)
    has_master = host != DEFAULT_MASTER[0] or has_port or min_nodes == max_nodes
    # Beside an endpoint PyTorch ignores the rank, so working scripts give 0 to all nodes. A vacant 0 is filled anyway.
    has_rank = args.node_rank != 0 or (not args.rdzv_endpoint and is_given("node-rank", args))
    if ":" in host and not host.startswith("["):
        host = f"[{host}]"
    # With a balancer in front of its nodes, any other job could get two stores, and so two groups.
    is_master = min_nodes == max_nodes and args.node_rank == 0 and (max_nodes == 1 or is_given("node-rank", args))
    master, rank = f"{host}:{port}" * has_master, args.node_rank if has_rank else None
    return LaunchLine(master, port if has_port else None, rank, is_master)


def is_under_torchrun() -> bool:
    return torchrun_arguments() is not None


def torchrun_arguments() -> argparse.Namespace | None:
    """Return the parsed options of the torchrun that calls this, or None under any other launcher."""
    return find_arguments(frame for frame, _ in traceback.walk_stack(sys._getframe()))


def find_arguments(frames: Iterable[FrameType]) -> argparse.Namespace | None:
    for frame in frames:
        module = getattr(frame.f_globals.get("__spec__"), "name", "")
        if module == "torch.distributed.run" and isinstance(args := frame.f_locals.get("args"), argparse.Namespace):
            return args
    return None


def describe_program() -> str:
    """Describe the entry point and the arguments of the ``launch_agent`` that calls this, if any."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if (frame.f_globals.get("__name__"), frame.f_code.co_name) == LAUNCH_FUNCTION:
            return stable_repr([frame.f_locals.get("entrypoint"), *frame.f_locals.get("args", ())])
    return ""


def read_option(option: str, words: Sequence[str]) -> list[str]:
    """Return every value that the option's variable and these words give it. torchrun uses only the last one."""
    variable = os.environ.get(f"PET_{option.upper().replace('-', '_')}")
    on_line = re.findall(rf"\0--{option.replace('-', '[-_]')}[=\0]([^\0]*)", "\0".join(map(str, words)))
    return on_line if variable is None else [variable, *on_line]


def is_given(option: str, args: argparse.Namespace) -> bool:
    """Tell an option that was given with its default value from one that was left out."""
    return bool(read_option(option, sys.argv[: len(sys.argv) - len(args.training_script_args)]))
