"""A wrong launch line gets a sentence that names the mistake, and a right one gets none."""

import os
import re
import shlex
import sys
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from torch.distributed import run
from torch.distributed.elastic.rendezvous import rendezvous_handler_registry as registry
from torch.distributed.elastic.rendezvous.utils import _parse_rendezvous_config

from rallypoint.impl.agent import torchrun
from rallypoint.impl.agent.mistakes import _find_invalid_values, find_mistakes
from rallypoint.impl.core.options import read_options

SRUN = "SLURM_JOB_NUM_NODES=2 SLURM_STEP_ID=0 SLURM_STEP_NUM_NODES=2"
TWO = "--nnodes=2 --rdzv-endpoint=node-1"
TABLE = "RANK_TABLE_FILE=table.json"


@pytest.fixture
def type_line(tmp_path, monkeypatch):
    """Return a function that sets the variables with which a line begins, and parses the rest as torchrun does."""
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    for name in [name for name in os.environ if name.startswith(("SLURM_", "PET_", "TORCHELASTIC_", "LOGLEVEL"))]:
        monkeypatch.delenv(name)
    monkeypatch.delenv("RANK_TABLE_FILE", raising=False)
    monkeypatch.setattr(sys, "excepthook", lambda *_: print("traceback", file=sys.stderr))
    monkeypatch.setattr(registry, "create_handler", registry.create_handler)

    def parse(line):
        words = shlex.split(line)
        while words[0][0].isupper():
            monkeypatch.setenv(*words.pop(0).split("=", 1))
        for name in ("argv", "orig_argv"):
            monkeypatch.setattr(sys, name, ["torchrun", "--rdzv-backend=rallypoint-c10d", *words])
        return run.parse_args(sys.argv[1:])

    return parse


def warnings_for(args):
    options = read_options(_parse_rendezvous_config(args.rdzv_conf), "c10d")
    return list(find_mistakes(args, options, run.parse_min_max_nnodes(args.nnodes)))


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("trian.py", "trian.py"),
        ("--no-python ./train.py", "./train.py"),
        ("-m train.py", "-m .*train.py"),
        ("-m no_such_package.train", "no_such_package.train"),
        ("--rdzv-conf=preload=on --rdzv-conf hang_timeout=5 train.py", "preload"),
        ("PET_RDZV_CONF=hook=off --rdzv_conf=preload=on train.py", "hook"),
        ("--rdzv-conf=hang-timeout=5,hang_timeout=6 train.py", "hang_timeout"),
        ("train.py --rdzv-conf=preload=on", "--rdzv-conf .*train.py"),
        ("--nnodes=2 --rdzv-endpoint=node-1:0 train.py", " 0 .*--rdzv-endpoint"),
        (f"{TABLE} {TWO} train.py", "RANK_TABLE_FILE .*--node-rank"),
        (f"{TABLE} --nnodes=2:3 --node-rank=1 train.py", "RANK_TABLE_FILE .*--nnodes=2:3"),
        ("--signals-to-handle=SIGINT,TERM train.py", "--signals-to-handle .* TERM"),
        ("--local-addr=node-1:29400 train.py", "--local-addr=node-1:29400"),
        ("--nnodes=2 --node-rank=2 --master-addr=node-1 train.py", "--node-rank=2"),
        ("--nnodes=1:2 --rdzv-conf=join_timeout=20 train.py", "join_timeout=20 .*last_call_timeout"),
        (f"{SRUN} SLURM_STEP_NUM_TASKS=16 {TWO} train.py", "--ntasks-per-node=1"),
        (f"SLURM_STEP_ID=0 SLURM_NNODES=2 SLURM_NTASKS=4 {TWO} train.py", "--ntasks-per-node=1"),
        (f"{SRUN} SLURM_STEP_NUM_TASKS=2 --nnodes=4 train.py", "--nnodes=4 .* 2"),
        (f"SLURM_JOB_NUM_NODES=2 {TWO} train.py", "srun .*torchrun"),
        (f"{SRUN} --nnodes=2 --rdzv-endpoint=localhost:29400 train.py", "--rdzv-endpoint=localhost:29400"),
    ],
)
def test_a_mistake_gets_one_warning(line, named, type_line):
    [warning] = warnings_for(type_line(line))
    assert re.search(named, warning)


@pytest.mark.parametrize(
    "line",
    [
        "train.py --nnodes=3",
        "-m train",
        "--rdzv-id= train.py",
        f"{TABLE} train.py",
        f"{TABLE} {TWO} --node-rank=0 train.py",
        f"{TABLE} {TWO} --rdzv-conf=node_rank=1 train.py",
        f"RANK_TABLE_FILE= {TWO} train.py",
        "-m json.tool",
        "--no-python true",
        "train_${local_rank}.py",
        "PET_RDZV_CONF=hook=off --rdzv-conf=preload=on,hook=off train.py",
        "--rdzv-endpoint=localhost:0 --local-addr=::1 train.py",
        "--nnodes=2 --node-rank=1 --master-addr=node-1 --rdzv-conf=join_timeout=20 train.py",
        f"{SRUN} SLURM_STEP_NUM_TASKS=2 {TWO} train.py",
        f"{SRUN} SLURM_STEP_NUM_TASKS=4 --nnodes=4 --rdzv-endpoint=node-1 train.py",
        f"SLURM_JOB_NUM_NODES=2 SLURM_STEP_ID=1 SLURM_STEP_NUM_NODES=1 SLURM_STEP_NUM_TASKS=1 {TWO} train.py",
        "SLURM_JOB_NUM_NODES=1 SLURM_NTASKS=many train.py",
    ],
)
def test_a_right_line_gets_no_warning(line, type_line):
    assert warnings_for(type_line(line)) == []


def test_arguments_of_another_launcher_may_have_any_type(type_line):
    args = type_line("--nnodes=2 train.py")
    args.node_rank = args.rdzv_endpoint = None
    assert warnings_for(args) == []


@pytest.mark.parametrize(
    ("option", "says"),
    [
        ("--rdzv-conf=preload", "'preload' is not NAME=VALUE. A switch needs a value"),
        ("--rdzv-conf=fatal_exit_codes=42,43", "42+43"),
        ("--rdzv-conf=password=one,two", "an option after the password is not"),
        ("--nnodes=2 --rdzv-endpoint=127.0.0.1:0 --rdzv-id=", "--rdzv-id is empty"),
        ("PET_RDZV_ID= --nnodes=1:2 --rdzv-endpoint=127.0.0.1:0", "--rdzv-id is empty"),
        ("--nnodes=2-4", "MIN:MAX"),
        ("--nnodes=4:2", "MIN:MAX"),
        ("--max-restarts=-1", "max_restarts must be"),
        ("--rdzv-backend=rallypoint_c10d", "choose one of rallypoint, rallypoint-c10d"),
        ("LOGLEVEL=DEBUG --nnodes=0", "traceback"),
        ("--rdzv-backend=c10d --nnodes=0", "traceback"),
    ],
)
def test_a_line_that_torchrun_rejects_gets_one_sentence(option, says, type_line, capsys):
    args = type_line(f"{option} train.py")
    torchrun.rallypoint()
    with mock.patch.dict(os.environ), pytest.raises((ValueError, AssertionError)) as caught:
        run.run(args)
    capsys.readouterr()
    sys.excepthook(caught.type, caught.value, caught.tb)
    [line] = capsys.readouterr().err.splitlines()
    assert says in line


@given(st.lists(st.sampled_from(["a", "=", ",", " ", ";", "\n", "'"]), max_size=7).map("".join))
def test_every_conf_that_pytorch_cannot_parse_is_explained(conf):
    args = run.parse_args(["--rdzv-backend=rallypoint-c10d", f"--rdzv-conf={conf}", "train.py"])
    try:
        _parse_rendezvous_config(conf)
    except ValueError:
        assert "is not NAME=VALUE" in next(_find_invalid_values(args))
    else:
        assert list(_find_invalid_values(args)) == []


@pytest.mark.parametrize(
    ("variables", "line", "says"),
    [
        ("", "--rdzv-backend=rallypoint-c10d --standalone train.py", "standalone mode"),
        ("PET_STANDALONE=1", "--rdzv-backend=rallypoint-c10d train.py", "standalone mode"),
        ("PET_RDZV_BACKEND=rallypoint", "--standalone -m train", "standalone mode"),
        ("PET_RDZV_BACKEND=rallypoint-c10d", "--rdzv-backend c10d train.py", "the last --rdzv-backend"),
        ("", "--rdzv-backend=rallypoint-c10d --rdzv_backend static train.py", "the last --rdzv-backend"),
        ("", "train.py --rdzv-backend=rallypoint-c10d", "before the script's name"),
        ("", "--rdzv-backend=rallypoint-c10d train.py --standalone", ""),
        ("PET_RDZV_BACKEND=c10d", "--rdzv-backend=rallypoint-c10d train.py", ""),
        ("PET_RDZV_BACKEND=rallypoint-c10d", "--rdzv-backend=rallypoint-etcd3 train.py", ""),
        ("PET_RDZV_BACKEND=rallypoint-c10d", "train.py --rdzv-backend=c10d", ""),
        ("", "--rdzv-backend=rallypoint-c10d -m train --rdzv_backend static", ""),
        ("", "--rdzv-backend=static --rdzv-backend=c10d rallypoint.py", ""),
    ],
)
def test_a_job_that_names_our_backend_gets_it_or_a_warning(variables, line, says, type_line, monkeypatch, caplog):
    type_line(f"{variables} train.py")
    monkeypatch.setattr(sys, "argv", ["launch.py", *line.split()])
    monkeypatch.setattr(registry, "create_handler", mock.Mock(side_effect=SystemExit))
    torchrun.rallypoint()
    with mock.patch.dict(os.environ), pytest.raises(SystemExit):
        run.run(run.parse_args(None))
    assert ("without rallypoint" in caplog.text) == bool(says)
    assert says in caplog.text
