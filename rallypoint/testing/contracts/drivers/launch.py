"""The contracts of how a node reads its launch, and of what it passes on to its workers and its user."""

from __future__ import annotations

import argparse
import dataclasses
import logging
import os
import sys
import time
from collections import namedtuple
from collections.abc import Callable
from contextlib import redirect_stderr, suppress
from functools import partial
from io import StringIO
from types import SimpleNamespace
from typing import Any, TypeVar
from unittest import mock

import torch

from rallypoint.impl.agent import environment, launch, launch_line, output, patches, private_names, stable_repr
from rallypoint.impl.agent.private_names import PrivateName
from rallypoint.impl.core.log import logger
from rallypoint.model.errors import UnusableError
from rallypoint.model.job.identity import Launch, runs_other_command
from rallypoint.testing.contracts.contract import for_all
from rallypoint.testing.contracts.drivers.isolation import isolated

_T = TypeVar("_T")


def _call_under_torchrun(function: Callable[[], _T], args: object, module: str = "torch.distributed.run") -> _T:
    """As in torchrun, further calls lie between its ``run`` and the function."""

    def launch_agent() -> _T:
        return function()

    run = eval("lambda function, args: function()", {"__spec__": SimpleNamespace(name=module)})
    result: _T = run(launch_agent, args)
    return result


@isolated
@for_all(
    host=[None, "node1", "::1", "[::1]"],
    port=[None, 0, 29500, 65535, 65536, -1],
    rank=[None, 0, 1],
    style=["--{} {}", "--{}={}", "PET"],
    endpoint=["", "etcd:2379"],
)
def the_launch_line_has_what_the_user_has_given(
    host: str | None, port: int | None, rank: int | None, style: str, endpoint: str
) -> None:
    """The script has options of the same names, which mean nothing to torchrun."""
    options = {"master-addr": host, "master_port": port, "node-rank": rank}
    given = {name: value for name, value in options.items() if value is not None}
    words = [word for it in given.items() if style != "PET" for word in style.format(*it).split()]
    variables = {f"PET_{name.upper().replace('-', '_')}": str(it) for name, it in given.items() if style == "PET"}
    args = argparse.Namespace(master_addr=host or "127.0.0.1", master_port=29500 if port is None else port)
    vars(args).update(node_rank=rank or 0, rdzv_endpoint=endpoint, training_script_args=["--master-port=1"])
    sys.argv = ["torchrun", *words, "train.py", *args.training_script_args]
    os.environ.update(variables)
    try:
        line = _call_under_torchrun(launch_line.read_launch_line, args)
    except ValueError:
        line = None
    assert _call_under_torchrun(launch_line.read_launch_line, args, "another.launcher") == launch_line.LaunchLine()
    for name in variables:
        del os.environ[name]
    master = f"{'[::1]' if host == '::1' else args.master_addr}:{args.master_port}" if host or port is not None else ""
    assert line == (None if port in (-1, 65536) else (master, port, None if endpoint and not rank else rank))


@for_all(name=["stage1", "stage2"])
def a_relaunch_may_differ_only_in_its_time(name: str, is_dated: bool) -> None:
    def describe(directory: str, age_s: int) -> Launch:
        return launch.describe_launch("role", "train", [f"{directory}_{int(time.time()) - age_s if is_dated else ''}"])

    is_other = runs_other_command(describe(name, 0), [describe("stage1", 100)], is_relaunch=True)
    assert is_other == (name != "stage1")


@for_all(prefix=[(), ("-u",), ("-u", "-m")], changed=range(8))
def a_difference_between_commands_is_named_without_secrets(prefix: tuple[str, ...], changed: int) -> None:
    words = ["/job/train", "--lr=1", "--token", "hush", "2", "--password=hush", "x", "3"]
    other = [f"{word}9" if index == changed else word for index, word in enumerate(words)]

    def describe(mine: list[str]) -> str:
        job, node = (("python", [*prefix, *it]) if prefix else (it[0], it[1:]) for it in (words, mine))
        launches = [launch.describe_launch("role", *job)]
        return launch.describe_difference(launch.describe_launch("role", *node), launches, *node)

    is_near_secret = changed in (2, 3, 5, 6)
    shown = f"argument {changed}" if is_near_secret else f"argument {changed} ({other[changed]})"
    assert describe(other) == (shown if changed else "its program (train9)")
    assert describe(["/key/train", *words[1:]]) == "its program's folder (/key)"
    assert describe(words[: changed + 1]) == ("arguments that it lacks" if words[changed + 1 :] else "")


@isolated
@for_all(job_id=["", "17"], restart=["0", "1"], step=["0", "4"])
def only_a_later_step_of_the_same_slurm_job_succeeds_a_closed_run(
    job_id: str, restart: str, step: str, is_closed: bool
) -> None:
    os.environ.update(SLURM_JOB_ID="17", SLURM_RESTART_COUNT="0", SLURM_STEP_ID="0")
    earlier = launch.describe_launch("role", print, [])
    os.environ.update(SLURM_JOB_ID=job_id, SLURM_RESTART_COUNT=restart, SLURM_STEP_ID=step)
    handler: Any = SimpleNamespace(run_id="run", rendezvous=SimpleNamespace(is_closed=lambda: is_closed))
    with patches.replaced(launch, "read_launches", lambda _: (earlier,)):
        successor = launch.successor_run_id(handler)
    is_later = job_id and is_closed and (restart, step) != ("0", "0")
    assert successor == (f"run-restart{restart}-step{step}" if is_later else "")


@dataclasses.dataclass
class _Settings:
    value: object
    handle: object = dataclasses.field(repr=False)


class _Plain:
    def __init__(self, value: object, process: int) -> None:
        self.value, self.itself, self._pid = value, self, process


class _Printed:
    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return self._text


_Pair = namedtuple("_Pair", "value other")
CONTAINERS: dict[str, Callable[[Any, int], object]] = {
    "list": lambda value, _: [value, 1],
    "tuple": lambda value, _: (1, value),
    "single": lambda value, _: (value,),
    "dictionary": lambda value, process: dict([("a", value), ("b", 1)][:: process % 2 * 2 - 1]),
    "named tuple": lambda value, _: _Pair(value, 1),
    "dataclass": _Settings,
    "namespace": lambda value, _: argparse.Namespace(value=value),
    "partial": lambda value, _: partial(print, value),
    "object": _Plain,
}
DETAILS: dict[str, Callable[[int, int], object]] = {
    "number": lambda value, _: value,
    "address": lambda value, process: f"{value} <function decay at 0x7f{process}>",
    "id": lambda value, process: _Printed(f"Model({value}, {140_000_000_000_000 + process})"),
    "descriptor": lambda value, process: _Printed(f"<socket fd={process}, port={value}>"),
    "keyword": lambda value, _: _Printed(f"Dataset(id={value})"),
    "set": lambda value, process: {value * 8, 800} if process % 2 else {800, value * 8},
    "printed set": lambda value, process: _Printed(f"M({{{', '.join([str(value), 'a'][:: process % 2 * 2 - 1])}}})"),
}
"""Each one builds an argument with a value, as the process with some number would."""


@for_all(outer=list(CONTAINERS), inner=list(CONTAINERS), detail=list(DETAILS))
def an_argument_is_described_by_its_value_and_not_by_its_process(outer: str, inner: str, detail: str) -> None:
    def describe(value: int, process: int) -> str:
        argument = CONTAINERS[outer](CONTAINERS[inner](DETAILS[detail](value, process), process), process)
        return stable_repr.stable_repr(argument)

    assert describe(1, 10) == describe(1, 11) != describe(2, 10)


@for_all(value=[1, 0.5, "a", b"a", None, (), (1,), (1, 2), [(1,)], {"a": [1]}, _Settings, _Pair(1, 2), _Settings(1, 2)])
def a_plain_argument_is_described_as_earlier_releases_did(value: object) -> None:
    assert stable_repr.stable_repr(value) == repr(value)


@isolated
@for_all(version=["2.7.1", "2.10.0+cpu", "2.11.0.dev1", "3.0.0"], chosen=["", "HCCL_TRACE", "NCCL_TRACE", "FR"])
def hang_timeout_turns_on_the_recorders_that_the_user_has_left_alone(version: str, chosen: str, is_on: bool) -> None:
    options: Any = SimpleNamespace(hang_timeout=300 if is_on else None)
    with (
        patches.replaced(torch, "__version__", version),
        mock.patch.dict(os.environ, {f"TORCH_{chosen}_BUFFER_SIZE": "0"}),
    ):
        variables = environment.recorder_variables(options)
    assert ("TORCH_HCCL_TRACE_BUFFER_SIZE" in variables) == (is_on and chosen != "HCCL_TRACE")
    is_off_by_default = version.startswith(("2.7", "2.10")) and chosen not in ("NCCL_TRACE", "FR")
    assert ("TORCH_NCCL_TRACE_BUFFER_SIZE" in variables) == (is_on and is_off_by_default)


@isolated
@for_all(args=[("-u", "train.py", "${local_rank}"), ("-u", "-m", "train"), ("-c", "pass"), ("-u",)])
def only_scripts_and_modules_of_torchruns_python_get_spares(
    args: tuple[str, ...], is_own_python: bool, is_bound: bool, preloads: bool, selects_device: bool
) -> None:
    spec = SimpleNamespace(entrypoint=sys.executable if is_own_python else "bash", args=args, local_world_size=2)
    vars(spec).update(role="role", max_restarts=3, numa_options="node" if is_bound else None)
    handler: Any = SimpleNamespace(get_run_id=lambda: "run", use_agent_store=True)
    handler.options = SimpleNamespace(preload=("torch",) if preloads else (), hang_timeout=None)

    def select_device(variables: dict[str, str], local_rank: int, _: object) -> None:
        variables["DEVICE"] = str(local_rank)

    commands = environment.spare_commands(spec, handler, select_device if selects_device else None)
    assert len(commands) == (2 if preloads and is_own_python and not is_bound and len(args) == 3 else 0)
    for rank, (words, variables) in zip("01", commands, strict=False):
        assert words == (sys.executable, *(word.replace("${local_rank}", rank) for word in args))
        assert (variables["LOCAL_RANK"], variables.get("DEVICE")) == (rank, rank if selects_device else None)


@isolated
@for_all(level=["", "DEBUG"], cause=[None, "the store is gone", "refused"])
def only_an_explained_error_of_torchrun_loses_its_traceback(level: str, cause: str | None, is_torchrun: bool) -> None:
    os.environ["LOGLEVEL"], error = level, ValueError("the store is gone")
    sys.excepthook = lambda *_: print("traceback", file=sys.stderr)
    error.__cause__ = OSError(cause) if cause else None

    def fail() -> None:
        with suppress(ValueError), output.without_traceback(ValueError):
            raise error

    _call_under_torchrun(fail, argparse.Namespace() if is_torchrun else None)
    lines = ["traceback"]
    if is_torchrun and not level:
        lines = [*(["OSError: refused"] if cause == "refused" else []), "ValueError: the store is gone"]
    assert _show(error) == lines
    assert _show(ValueError("another")) == ["traceback"]


@isolated
@for_all(level=["", "DEBUG"], function=["_parse_rendezvous_config", "main"])
def only_an_error_in_parsing_the_options_gets_the_advice_on_lists(level: str, function: str) -> None:
    os.environ["LOGLEVEL"] = level
    sys.excepthook = lambda *_: print("traceback", file=sys.stderr)
    output.explain_unparsable_conf()
    try:
        exec(f"def {function}(): int('x')\n{function}()", {})
    except ValueError as error:
        [line] = _show(error)
    assert ("42+43" in line) == (line != "traceback") == (function != "main" and not level)


def _show(error: Exception) -> list[str]:
    with redirect_stderr(StringIO()) as text:
        sys.excepthook(type(error), error, error.__traceback__)
    return text.getvalue().splitlines()


@isolated
@for_all(variable=["", "ERROR"], configured=[0, logging.DEBUG])
def the_log_follows_the_program_and_then_loglevel(variable: str, configured: int, has_handler: bool) -> None:
    os.environ["LOGLEVEL"], package = variable, logging.getLogger("rallypoint")
    package.handlers = [logging.NullHandler()] if has_handler else []
    package.setLevel(configured)
    logger.setLevel(0)
    output.log_like_torchrun()
    assert logger.getEffectiveLevel() == (configured or (logging.ERROR if variable else logging.INFO))
    assert len(package.handlers) == 1


@for_all(place=["instance", "class", "nowhere"])
def a_replacement_leaves_no_trace(place: str, fails: bool) -> None:
    owner = type("Owner", (), {"name": 1} if place == "class" else {})()
    vars(owner).update({"name": 1} if place == "instance" else {})
    before = dict(vars(owner))
    with suppress(KeyError), patches.replaced(owner, "name", 2):
        assert getattr(owner, "name", None) == (None if place == "nowhere" else 2)
        if fails:
            raise KeyError
    assert vars(owner) == before


class _Foreign:
    """It stands for a class of PyTorch."""

    def method(self, argument: object) -> None:
        self.field = argument


FOREIGN = f"{__name__}:_Foreign"
PRESENT = (PrivateName(FOREIGN, "method", 1), PrivateName(FOREIGN, "field", is_field=True), PrivateName("os", "sep"))
MISSING = (
    PrivateName(FOREIGN, "method", 2),
    PrivateName(FOREIGN, "method", 0),
    PrivateName(FOREIGN, "gone"),
    PrivateName(FOREIGN, "gone", is_field=True),
    PrivateName("os", "sep", is_field=True),
    PrivateName("os.gone", "name"),
)


@isolated
@for_all(missing=MISSING, option=["", "hook"])
def a_missing_private_name_stops_only_the_jobs_that_need_it(missing: PrivateName, option: str, is_on: bool) -> None:
    message = ""
    with patches.replaced(private_names, "PRIVATE_NAMES", (*PRESENT, missing._replace(option=option))):
        try:
            private_names.check_private_names(SimpleNamespace(hook=is_on))
        except UnusableError as error:
            message = f"{error} {vars(error)}"
    assert bool(message) == (f"has changed {missing}" in message) == (is_on or not option)
    assert ("=false" in message) == bool(is_on and option)
