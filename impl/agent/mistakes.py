"""Points out the mistakes in a launch line, at the start of torchrun.

torchrun itself rejects some lines, and those get a sentence in place of its traceback. The others get a warning and
not an error, because each works in some rare setting: a script may appear later, or another job may bring nodes.
"""

from __future__ import annotations

import importlib.util
import logging
import os
import re
import shutil
import signal
import sys
import traceback
from argparse import Namespace
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib.machinery import PathFinder
from types import TracebackType

from torch.distributed.elastic.rendezvous.api import (
    RendezvousHandler,
    RendezvousParameters,
    rendezvous_handler_registry,
)

from rallypoint.impl.agent.launch_line import find_arguments, is_given, read_option, torchrun_arguments
from rallypoint.impl.core.options import BACKENDS, Options, redacted
from rallypoint.model.text import count_nodes, is_number

logger = logging.getLogger(__name__)

_CHECKING_FUNCTIONS = (
    ("torch.distributed.run", "config_from_args"),
    ("torch.distributed.elastic.agent.server.api", "__post_init__"),
)
"""Where PyTorch checks the launch line."""
_FOREIGN_ARGUMENTS = (AttributeError, TypeError)
"""Launchers such as accelerate fill in torchrun's arguments themselves, with any types. Advice must not fail them."""
_BACKEND_NAMES = ("rallypoint", *(f"rallypoint-{name}" for name in BACKENDS))
_LOOPBACK = re.compile(r"(https?://)?(localhost|127\.[0-9.]+|\[::1\])(:[0-9]+)?/?")


def explain_rejections() -> None:
    """If PyTorch rejects the launch line, say why in place of the traceback."""
    previous = sys.excepthook

    def show(kind: type[BaseException], value: BaseException, stack: TracebackType | None) -> None:
        frames = [frame for frame, _ in traceback.walk_tb(stack)]
        functions = {(getattr(it.f_globals.get("__spec__"), "name", ""), it.f_code.co_name) for it in frames}
        args = find_arguments(frames) if isinstance(value, Exception) else None
        if args is None or not args.rdzv_backend.startswith("rallypoint"):
            previous(kind, value, stack)
        elif "is not registered" in str(value):
            print(f"--rdzv-backend={args.rdzv_backend}: choose one of {', '.join(_BACKEND_NAMES)}", file=sys.stderr)
        elif not functions.isdisjoint(_CHECKING_FUNCTIONS):
            line = f"torchrun cannot use its options: {value}"
            with suppress(*_FOREIGN_ARGUMENTS):
                line = next(_find_invalid_values(args), line)
            print(line, file=sys.stderr)
        else:
            previous(kind, value, stack)

    if os.environ.get("LOGLEVEL") != "DEBUG":
        sys.excepthook = show


def warn_if_replaced(choice: str) -> None:
    """Warn when a handler of another backend is created, although the launch line or its variables name ours."""
    create = rendezvous_handler_registry.create_handler

    def warn_and_create(params: RendezvousParameters) -> RendezvousHandler:
        if not params.backend.startswith("rallypoint"):
            cause = _explain_replacement(torchrun_arguments(), params.backend)
            logger.warning("this job runs without rallypoint, although it names %s: %s", choice, cause)
        return create(params)

    vars(rendezvous_handler_registry)["create_handler"] = warn_and_create


def _explain_replacement(args: Namespace | None, backend: str) -> str:
    if getattr(args, "standalone", False):
        return (
            f"standalone mode always uses PyTorch's {backend}. Leave out --standalone and PET_STANDALONE. "
            "torchtune turns this mode on without --rdzv-endpoint, and accelerate if its --main_process_port is taken"
        )
    return (
        f"its backend is {backend}. torchrun takes the last --rdzv-backend before the script's name. "
        "If a front end adds that option, give it our backend there, or call torchrun yourself"
    )


def _find_invalid_values(args: Namespace) -> Iterator[str]:
    bounds = args.nnodes.split(":")
    if len(bounds) > 2 or not all(map(is_number, bounds)) or not 0 < int(bounds[0]) <= int(bounds[-1]):
        yield f"--nnodes={args.nnodes}: it must be a number from 1 on, or MIN:MAX as in 2:4"
    if re.fullmatch("0+|-[0-9]+|", args.nproc_per_node):
        yield f"--nproc-per-node={args.nproc_per_node}: a node needs at least one worker"
    if not args.monitor_interval > 0:
        yield f"--monitor-interval={args.monitor_interval:g}: it must be a positive number of seconds"
    parts = args.rdzv_conf.split(",") if args.rdzv_conf.strip() else []
    for index, (name, _, value) in enumerate(part.partition("=") for part in parts):
        if not (name.strip() and value.strip()):
            # A comma in a password would make the rest of it look like an option.
            is_secret = any("password" in earlier for earlier in parts[:index])
            yield (
                f"--rdzv-conf: {'an option after the password' if is_secret else repr(redacted(parts[index]))} is not "
                "NAME=VALUE. A switch needs a value, as in preload=on. A comma starts the next option, "
                "so write a list as in fatal_exit_codes=42+43"
            )


def check_id(args: Namespace, max_nodes: int) -> None:
    """Raise ValueError for an empty ``--rdzv-id``. torchrun would give each node a random one of its own."""
    if max_nodes > 1 and getattr(args, "rdzv_id", None) == "":
        raise ValueError(
            "--rdzv-id is empty, so no two nodes could meet. "
            "Give all nodes the same id, and check that any variable in it is set"
        )


def find_mistakes(args: Namespace, options: Options, bounds: tuple[int, int]) -> Iterator[str]:
    """Yield a warning for each part of the launch line that is dropped, or that keeps the job from training."""
    with suppress(*_FOREIGN_ARGUMENTS):
        yield from _find_dropped_options(args)
        yield from _find_missing_program(args)
        yield from _find_wrong_addresses(args, bounds)
        yield from _compare_with_rank_table(args, options, bounds)
        yield from _compare_with_slurm(args, bounds, os.environ)
    if bounds[0] < bounds[1] and options.timeout <= options.last_call_timeout:
        yield (
            f"the job can start only with all {bounds[1]} nodes, because join_timeout={options.timeout:g} ends before "
            f"last_call_timeout={options.last_call_timeout:g} does. Raise the first, or lower the second"
        )


def _find_dropped_options(args: Namespace) -> Iterator[str]:
    """Only names are shown, because a value may be a password."""
    in_effect = dict(_split_conf(args.rdzv_conf))
    confs = [*read_option("rdzv-conf", sys.argv[: len(sys.argv) - len(args.training_script_args)]), args.rdzv_conf]
    if lost := {name for conf in confs for name, value in _split_conf(conf) if in_effect.get(name) != value}:
        yield (
            f"a value of {', '.join(sorted(lost))} has no effect, because torchrun keeps only the last --rdzv-conf, "
            "and the last value of each option in it. Join all options with commas"
        )
    if any(re.match("--rdzv[-_]conf", word) for word in args.training_script_args):
        yield f"--rdzv-conf stands after {args.training_script}, so it goes to that program. Put it before that name"
    for name in getattr(args, "signals_to_handle", "").split(","):  # Older PyTorch lacks this option.
        if name.strip() not in ("", *signal.Signals.__members__):
            yield f"--signals-to-handle has no effect for {name}. Write the full name of a signal, as in SIGTERM"


def _split_conf(conf: str) -> list[tuple[str, str]]:
    parts = (part.partition("=") for part in conf.split(","))
    return [(name.strip().replace("-", "_"), value.strip()) for name, _, value in parts if value]


def _find_missing_program(args: Namespace) -> Iterator[str]:
    name, outcome = args.training_script, "so the workers of this node cannot start"
    if args.no_python:
        if not shutil.which(name):
            yield f"{name} is no executable file, {outcome}. Check its path, its permissions and PATH"
    elif "PYTHON_EXEC" in os.environ or name.startswith("-") or "${" in name:
        return  # Another program reads this word, or torchrun replaces a part of it.
    elif not args.module:
        if not os.path.exists(name):
            yield f"{os.path.abspath(name)} does not exist, {outcome}. Check the path and the working directory"
    elif name.endswith(".py") and os.path.isfile(name):
        yield f"-m takes a module, and {name} is a file, {outcome}. Leave out -m"
    elif not _is_importable(name.partition(".")[0]):
        yield f"there is no module {name}, {outcome}. Check its name, the working directory and PYTHONPATH"


def _is_importable(package: str) -> bool:
    """This imports nothing. A worker also looks in its working directory."""
    if package in sys.modules:
        return True
    return bool(package and (PathFinder.find_spec(package, [os.curdir]) or importlib.util.find_spec(package)))


def _compare_with_rank_table(args: Namespace, options: Options, bounds: tuple[int, int]) -> Iterator[str]:
    """Ascend's table ties each rank to a server."""
    if not os.environ.get("RANK_TABLE_FILE") or bounds[1] == 1:
        return
    if bounds[0] < bounds[1]:
        reason = f"with --nnodes={args.nnodes}, the ranks close the gaps that missing nodes leave"
    elif options.node_rank is None and not (args.node_rank or is_given("node-rank", args)):
        reason = "this node has no --node-rank"
    else:
        return
    yield (
        f"RANK_TABLE_FILE is set, but the ranks need not follow that table: {reason}. "
        "Unset the variable, or give --nnodes one number and each node its --node-rank from the table"
    )


def _find_wrong_addresses(args: Namespace, bounds: tuple[int, int]) -> Iterator[str]:
    if bounds[0] > 1 and args.rdzv_endpoint.endswith(":0"):
        yield "with port 0 in --rdzv-endpoint, the nodes cannot find each other. Give all one port, such as 29400"
    if re.fullmatch("[^:]+:[0-9]+", args.local_addr or ""):
        yield f"--local-addr={args.local_addr} has a port, so no node can reach it. Give only the name or the address"
    if args.rdzv_backend == "rallypoint-c10d" and not args.rdzv_endpoint and 1 < bounds[1] <= args.node_rank:
        yield (
            f"--node-rank={args.node_rank} is too high for {count_nodes(bounds[1])}. Ranks count from 0, "
            "and the job cannot start without rank 0, which hosts the store"
        )


def _compare_with_slurm(args: Namespace, bounds: tuple[int, int], variables: Mapping[str, str]) -> Iterator[str]:
    def count(name: str) -> int:
        return int(variables[name]) if is_number(variables.get(name, "")) else 0

    is_step = "SLURM_STEP_ID" in variables
    machines = count("SLURM_STEP_NUM_NODES") or count("SLURM_NNODES") if is_step else 0
    tasks = count("SLURM_STEP_NUM_TASKS") or count("SLURM_NTASKS") if is_step else 0
    allocated = max(count("SLURM_JOB_NUM_NODES"), count("SLURM_NTASKS"), tasks)
    if 1 < machines < tasks and bounds[1] < tasks:
        yield (
            f"srun starts torchrun {tasks} times on {machines} machines, and --nnodes={args.nnodes} counts each as a "
            "node. Give srun --ntasks-per-node=1, and torchrun one worker for each device with --nproc-per-node"
        )
    elif 0 < allocated < bounds[0]:
        yield (
            f"--nnodes={args.nnodes} needs {count_nodes(bounds[0])}, and this Slurm job has {allocated}. "
            "Unless another job brings the rest, ask Slurm for more nodes or lower --nnodes"
        )
    elif allocated and bounds[0] > 1 and not is_step:
        yield (
            "this torchrun was not started by srun, and Slurm runs a batch script on its first machine only. "
            "Unless something else starts the other nodes, write srun before torchrun"
        )
    if machines > 1 and bounds[1] > 1 and _LOOPBACK.fullmatch(args.rdzv_endpoint):
        yield (
            f"--rdzv-endpoint={args.rdzv_endpoint} is another place on each of the {machines} machines. "
            "Give all of them the name of one machine"
        )
