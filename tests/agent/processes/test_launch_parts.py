"""How a node reads its launch, and what it passes on to its workers and its user."""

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

import pytest
import torch
from isolated_tests import in_own_process

from rallypoint.impl.agent import environment, launch, launch_line, output, patches, private_names, stable_repr
from rallypoint.impl.agent.private_names import PrivateName
from rallypoint.impl.core.log import logger
from rallypoint.model.agent.job.identity import Launch, runs_other_command
from rallypoint.model.errors import UnusableError

_T = TypeVar("_T")


def _call_under_torchrun(function: Callable[[], _T], args: object, module: str = "torch.distributed.run") -> _T:
    """As in torchrun, further calls lie between its ``run`` and the function."""

    def launch_agent() -> _T:
        return function()

    run = eval("lambda function, args: function()", {"__spec__": SimpleNamespace(name=module)})
    result: _T = run(launch_agent, args)
    return result


@pytest.mark.ci
@pytest.mark.parametrize("style", ["--{} {}", "--{}={}", "PET"])
@pytest.mark.parametrize(
    ("host", "port", "rank", "endpoint", "expected"),
    [
        (None, None, None, "", ("", None, None)),
        ("node1", None, 0, "", ("node1:29500", None, 0)),
        (None, 0, 1, "", ("127.0.0.1:0", 0, 1)),
        ("::1", 65535, None, "", ("[::1]:65535", 65535, None)),
        ("[::1]", 29500, None, "", ("[::1]:29500", 29500, None)),
        (None, None, 0, "etcd:2379", ("", None, None)),
        (None, None, 1, "etcd:2379", ("", None, 1)),
        (None, 65536, None, "", None),
        (None, -1, None, "", None),
    ],
)
def test_the_launch_line_has_what_the_user_has_given(host, port, rank, endpoint, expected, style, monkeypatch):
    """The script has options of the same names, which mean nothing to torchrun."""
    options = {"master-addr": host, "master_port": port, "node-rank": rank}
    given = {name: value for name, value in options.items() if value is not None}
    words = [word for it in given.items() if style != "PET" for word in style.format(*it).split()]
    variables = {f"PET_{name.upper().replace('-', '_')}": str(it) for name, it in given.items() if style == "PET"}
    args = argparse.Namespace(master_addr=host or "127.0.0.1", master_port=29500 if port is None else port)
    vars(args).update(node_rank=rank or 0, rdzv_endpoint=endpoint, training_script_args=["--master-port=1"])
    monkeypatch.setattr(sys, "argv", ["torchrun", *words, "train.py", *args.training_script_args])
    monkeypatch.setattr(os, "environ", variables)
    read = partial(launch_line.read_launch_line, 1, 2)
    try:
        line = _call_under_torchrun(read, args)[:3]
    except ValueError:
        line = None
    assert _call_under_torchrun(read, args, "another.launcher") == launch_line.LaunchLine()
    assert line == expected


@pytest.mark.parametrize("name", ["stage1", "stage2"])
@pytest.mark.parametrize("is_dated", [False, True])
def test_a_relaunch_may_differ_only_in_its_time(name, is_dated):
    def describe(directory: str, age_s: int) -> Launch:
        return launch.describe_launch("role", "train", [f"{directory}_{int(time.time()) - age_s if is_dated else ''}"])

    is_other = runs_other_command(describe(name, 0), [describe("stage1", 100)], is_relaunch=True)
    assert is_other == (name != "stage1")


@pytest.mark.ci
@pytest.mark.parametrize("job_id", ["", "17"])
@pytest.mark.parametrize("restart", ["0", "1"])
@pytest.mark.parametrize("step", ["0", "4"])
@pytest.mark.parametrize("is_closed", [False, True])
@mock.patch.dict(os.environ, clear=True)
def test_only_a_later_step_of_the_same_slurm_job_succeeds_a_closed_run(job_id, restart, step, is_closed):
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


_Pair = namedtuple("_Pair", "value other")


@pytest.mark.parametrize(
    "value", [1, 0.5, "a", b"a", None, (), (1,), (1, 2), [(1,)], {"a": [1]}, _Settings, _Pair(1, 2), _Settings(1, 2)]
)
def test_a_plain_argument_is_described_as_earlier_releases_did(value):
    assert stable_repr.stable_repr(value) == repr(value)


@pytest.mark.parametrize("version", ["2.7.1", "2.10.0+cpu", "2.11.0.dev1", "3.0.0"])
@pytest.mark.parametrize("chosen", ["", "HCCL_TRACE", "NCCL_TRACE", "FR"])
@pytest.mark.parametrize("is_on", [False, True])
def test_hang_timeout_turns_on_the_recorders_that_the_user_has_left_alone(version, chosen, is_on):
    options: Any = SimpleNamespace(hang_timeout=300 if is_on else None)
    with (
        patches.replaced(torch, "__version__", version),
        mock.patch.dict(os.environ, {f"TORCH_{chosen}_BUFFER_SIZE": "0"}),
    ):
        variables = environment.recorder_variables(options)
    assert ("TORCH_HCCL_TRACE_BUFFER_SIZE" in variables) == (is_on and chosen != "HCCL_TRACE")
    is_off_by_default = version.startswith(("2.7", "2.10")) and chosen not in ("NCCL_TRACE", "FR")
    assert ("TORCH_NCCL_TRACE_BUFFER_SIZE" in variables) == (is_on and is_off_by_default)


@pytest.mark.ci
@pytest.mark.parametrize("level", ["", "DEBUG"])
@pytest.mark.parametrize("cause", [None, "the store is gone", "refused"])
@pytest.mark.parametrize("is_torchrun", [False, True])
@in_own_process
def test_only_an_explained_error_of_torchrun_loses_its_traceback(level, cause, is_torchrun):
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


def _show(error: Exception) -> list[str]:
    with redirect_stderr(StringIO()) as text:
        sys.excepthook(type(error), error, error.__traceback__)
    return text.getvalue().splitlines()


@pytest.mark.ci
@pytest.mark.parametrize("variable", ["", "ERROR"])
@pytest.mark.parametrize("configured", [0, logging.DEBUG])
@pytest.mark.parametrize("has_handler", [False, True])
@in_own_process
def test_the_log_follows_the_program_and_then_loglevel(variable, configured, has_handler):
    os.environ["LOGLEVEL"], package = variable, logging.getLogger("rallypoint")
    package.handlers = [logging.NullHandler()] if has_handler else []
    package.setLevel(configured)
    logger.setLevel(0)
    output.log_like_torchrun()
    assert logger.getEffectiveLevel() == (configured or (logging.ERROR if variable else logging.INFO))
    assert len(package.handlers) == 1


@pytest.mark.parametrize("place", ["instance", "class", "nowhere"])
@pytest.mark.parametrize("fails", [False, True])
def test_a_replacement_leaves_no_trace(place, fails):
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

    def method(self, argument):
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


@pytest.mark.parametrize("missing", MISSING)
@pytest.mark.parametrize("option", ["", "hook"])
@pytest.mark.parametrize("is_on", [False, True])
def test_a_missing_private_name_stops_only_the_jobs_that_need_it(missing, option, is_on):
    message = ""
    with patches.replaced(private_names, "PRIVATE_NAMES", (*PRESENT, missing._replace(option=option))):
        try:
            private_names.check_private_names(SimpleNamespace(hook=is_on))
        except UnusableError as error:
            message = f"{error} {vars(error)}"
    assert bool(message) == (str(missing) in message) == (is_on or not option)
    assert ("=false" in message) == bool(is_on and option)


@pytest.mark.parametrize("prefix", [(), ("-u",), ("-u", "-m")])
@pytest.mark.parametrize(
    ("changed", "is_shown"), [(0, True), (1, True), (2, False), (3, False), (4, True), (5, False), (7, True)]
)
def test_a_difference_between_commands_is_named_without_secrets(prefix, changed, is_shown):
    words = ["train", "--lr=1", "--token", "hush", "2", "--password=hush", "x", "3"]
    other = [f"{word}9" if index == changed else word for index, word in enumerate(words)]
    job, node = (("python", [*prefix, *it]) if prefix else (it[0], it[1:]) for it in (words, other))
    text = launch.describe_difference(
        launch.describe_launch("role", *node), [launch.describe_launch("role", *job)], *node
    )
    assert text
    assert "hush" not in text
    assert (other[changed] in text) == is_shown


def _list_spare_commands(preload=("torch",), select_device=None, **changes):
    spec = SimpleNamespace(entrypoint=sys.executable, args=("-u", "train.py", "${local_rank}"), local_world_size=2)
    vars(spec).update({"role": "role", "max_restarts": 3, "numa_options": None, **changes})
    options = SimpleNamespace(preload=preload, hang_timeout=None)
    handler = SimpleNamespace(get_run_id=lambda: "run", use_agent_store=True, options=options)
    return environment.spare_commands(spec, handler, select_device)


def test_each_local_rank_gets_a_spare_with_its_own_arguments_and_device():
    commands = _list_spare_commands(select_device=lambda variables, rank, _: variables.update(DEVICE=str(rank)))
    for rank, (words, variables) in zip("01", commands, strict=True):
        assert words == (sys.executable, "-u", "train.py", rank)
        assert variables["LOCAL_RANK"] == variables["DEVICE"] == rank
    assert len(_list_spare_commands(args=("-u", "-m", "train"))) == 2


@pytest.mark.parametrize(
    "change",
    [{"preload": ()}, {"entrypoint": "bash"}, {"numa_options": "node"}, {"args": ("-c", "pass")}, {"args": ("-u",)}],
)
def test_only_scripts_and_modules_of_torchruns_python_get_spares(change):
    assert not _list_spare_commands(**change)
