"""The ``rallypoint`` command as a person runs it: a process, its exit code, and what it leaves behind."""

from __future__ import annotations

import json
import os
import re
import select
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from rallypoint.cli.main import SUB_COMMANDS, main
from rallypoint.impl.etcd_server import EtcdServer, find_etcd

COMMAND = str(Path(sys.executable).with_name("rallypoint"))
BOUND = 180.0  # seconds; a `doctor` that imports torch on a busy machine
MARK = "RALLYPOINT_TEST_MARK"


def without_progress(stderr: str) -> str:
    """On a busy machine, any command can take long enough to report its progress."""
    return re.sub(r"(?m)^rallypoint \w+, after \d+ s: .*\n", "", stderr)


class Shell:
    """Runs the command. Every process that it starts inherits ``mark`` in its environment."""

    def __init__(self, folder: Path) -> None:
        self.mark = uuid.uuid4().hex
        self.folder = folder
        (folder / "tmp").mkdir()

    def start(self, *arguments: str, **more: str) -> subprocess.Popen[str]:
        environment = {**os.environ, "TMPDIR": str(self.folder / "tmp"), MARK: self.mark, **more}
        return subprocess.Popen(
            [COMMAND, *arguments],
            env=environment,
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, *arguments: str, **more: str) -> subprocess.CompletedProcess[str]:
        with self.start(*arguments, **more) as process:
            try:
                out, err = process.communicate(timeout=BOUND)
            finally:
                process.kill()
        assert "Traceback" not in out + err
        return subprocess.CompletedProcess(process.args, process.returncode, out, without_progress(err))

    def left_behind(self) -> list[str]:
        """Return the command lines of the command's processes that still run after they have had time to end."""
        deadline = time.monotonic() + BOUND
        while (found := list(self._marked())) and time.monotonic() < deadline:
            # A process that was killed by its group leader may need a moment; it ends by itself or it is found.
            select.select([], [], [], 0.05)
        return found

    def _marked(self) -> Iterator[str]:
        wanted = f"{MARK}={self.mark}".encode()
        for process in Path("/proc").glob("[0-9]*"):
            try:
                if wanted in (process / "environ").read_bytes().split(b"\0"):
                    yield (process / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            except OSError:
                continue  # it ended, or it is not ours


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    shell = Shell(tmp_path)
    yield shell
    assert shell.left_behind() == []
    assert list((tmp_path / "tmp").iterdir()) == []


def refused(ran: subprocess.CompletedProcess[str]) -> str:
    """Return the one line with which the command refuses unusable input."""
    assert ran.returncode == 2
    assert ran.stdout == ""
    assert ran.stderr.startswith("rallypoint: ")
    assert ran.stderr.count("\n") == 1
    return ran.stderr.strip()


def refused_in_this_process(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    return refused(subprocess.CompletedProcess(arguments, main(arguments), *capsys.readouterr()))


def script(path: Path, text: str) -> str:
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return str(path)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ([], "Missing command (rallypoint): see `rallypoint --help`"),
        (["chekc"], "No such command 'chekc'. Did you mean 'check'?"),
        (["polka"], "No such command 'polka' (rallypoint): see `rallypoint --help`"),
        ([""], "No such command '' (rallypoint): see `rallypoint --help`"),
        (["two\nlines"], r"No such command 'two\nlines' "),
        (["--frobnicate"], "(rallypoint): see `rallypoint --help`"),
        (["doctor", "--frobnicate"], "(rallypoint doctor): see `rallypoint doctor --help`"),
        (["doctor", "sur\nplus"], r"(sur\nplus) (rallypoint doctor): see `rallypoint doctor --help`"),
        (["doctor", "--endpoint"], "--endpoint"),
        (["doctor", "--json", "/nonexistent/report.json"], "the folder '/nonexistent' does not exist"),
        (["doctor", "--json", "/"], "is a directory"),
    ],
)
def test_bad_input_is_one_line_and_exit_2(capsys: pytest.CaptureFixture[str], arguments: list[str], said: str) -> None:
    assert said in refused_in_this_process(capsys, *arguments)


@pytest.mark.parametrize(
    "endpoint",
    ["", "nonsense", "host:", ":2379", "host:0", "host:65536", "host:+1", "unix://host:2379", "::1:2379", "a b:1"],
)
def test_an_endpoint_that_cannot_be_one_is_refused(capsys: pytest.CaptureFixture[str], endpoint: str) -> None:
    assert f"{endpoint!r} is not HOST:PORT" in refused_in_this_process(capsys, "doctor", "--endpoint", endpoint)


def test_help_lists_every_command_without_loading_one(shell: Shell) -> None:
    # A torch that cannot be imported: nothing that only a sub-command needs is touched.
    (shell.folder / "torch.py").write_text("raise OSError('libtorch_cpu.so: cannot open shared object file')\n")
    for option in ("-h", "--help"):
        ran = shell.run(option, PYTHONPATH=str(shell.folder))
        assert ran.returncode == 0
        assert ran.stderr == ""
        for_jobs, for_verifying = ran.stdout.split("Commands for running jobs:")[1].split("Commands for verifying:")
        of_jobs = ["status", "drain", "restart", "stop", "gc", "doctor"]
        assert re.findall(r"\n  (\w+)  ", for_jobs) == of_jobs
        assert {*re.findall(r"\n  (\w+)  ", for_verifying)} == {*SUB_COMMANDS} - {*of_jobs}
    (shell.folder / "torch.py").unlink()


def added_command(folder: Path, code: str) -> list[str]:
    """Add a sub-command whose module has the given code, and return how to call it."""
    (folder / "added_command.py").write_text(code + "\n")
    caller = (
        "import sys; from rallypoint.cli import main as cli;"
        "cli.SUB_COMMANDS['added'] = cli.SubCommand('added_command', '');"
        "sys.argv[1:] = ['added']; sys.exit(cli.main())"
    )
    return [sys.executable, "-c", caller]


@pytest.mark.ci
@pytest.mark.parametrize("error", ["ImportError", "RuntimeError"])
def test_a_sub_command_that_cannot_be_loaded_is_one_line(tmp_path: Path, error: str) -> None:
    command = added_command(tmp_path, f"raise {error}('libascendcl.so: cannot open')")
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert f"added cannot be loaded ({error}: libascendcl.so: cannot open): `rallypoint doctor`" in refused(ran)


@pytest.mark.ci
def test_hypothesis_leaves_nothing_where_the_command_was_given(tmp_path: Path) -> None:
    code = "import click\nfrom hypothesis import given, settings, strategies as st"
    code += "\nrun = settings(database=None)(given(st.integers())(lambda _: None))"  # as our live runs are
    ran = subprocess.run(
        added_command(tmp_path, f"{code}\ncommand = click.command()(lambda: run())"),
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (ran.returncode, without_progress(ran.stderr)) == (0, "")
    assert not (tmp_path / ".hypothesis").exists()


@pytest.mark.ci
def test_an_interruption_is_not_hidden_by_what_fails_in_the_clean_up(tmp_path: Path) -> None:
    code = "def run():\n  try:\n    try: interrupted()\n    finally: raise ValueError\n  except ValueError: return 1"
    interrupted = "def interrupted():\n  os.kill(os.getpid(), 2)\n  time.sleep(9)"
    command = added_command(tmp_path, f"import click, os, time\n{interrupted}\n{code}\ncommand = click.command()(run)")
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (ran.returncode, ran.stderr.strip()) == (130, "rallypoint: interrupted")


@pytest.mark.parametrize("flush", [True, False])
def test_a_closed_pipe_ends_the_command_quietly(tmp_path: Path, flush: bool) -> None:
    print_it = f"command = click.command()(lambda: print('nobody reads this', flush={flush}))"
    command = added_command(tmp_path, f"import click\n{print_it}")
    read, write = os.pipe()
    os.close(read)
    buffered = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with open(write) as pipe:
        ran = subprocess.run(
            command, cwd=tmp_path, env=buffered, stdout=pipe, stderr=subprocess.PIPE, timeout=60, check=False
        )
    assert (ran.returncode, ran.stderr) == (1, b"")


@pytest.mark.ci
def test_a_dash_is_the_standard_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Stdout gets only the JSON or SVG, so that another program can parse it. Messages go to stderr."""
    monkeypatch.chdir(tmp_path)
    assert main(["explore", "closing-upstream", "--json", "-"]) == 0
    printed = capsys.readouterr()
    assert json.loads(printed.out)["as_expected"]
    assert "every search as expected" in printed.err
    assert main(["explore", "closing-upstream", "--svg", "-"]) == 0
    assert capsys.readouterr().out.startswith("<svg ")
    assert "only one can" in refused_in_this_process(capsys, "explore", "closing-upstream", "--svg=-", "--json=-")
    assert "it is read, too" in refused_in_this_process(capsys, "live", "walks", "--coverage", "-")
    assert not (tmp_path / "-").exists()


@pytest.mark.parametrize("arguments", [["--help"], ["doctor", "--endpoint", "127.0.0.1:{}"]])
@pytest.mark.ci
def test_a_full_disk_gives_a_one_line_error(shell: Shell, dead_ports: tuple[int, int], arguments: list[str]) -> None:
    more = without_torch(shell)
    environment = {**os.environ, **more, "TMPDIR": str(shell.folder / "tmp"), MARK: shell.mark}
    with open("/dev/full", "w") as full:
        ran = subprocess.run(
            [COMMAND, *(word.format(dead_ports[0]) for word in arguments)],
            env=environment,
            stdout=full,
            stderr=subprocess.PIPE,
            text=True,
            timeout=BOUND,
            check=False,
        )
    assert ran.returncode == 2
    assert without_progress(ran.stderr) == (
        "rallypoint: output cannot be written (No space left on device): make room, then run the command again\n"
    )


@pytest.mark.ci
@pytest.mark.parametrize(
    ("ending", "code", "said"), [(signal.SIGINT, 130, "rallypoint: interrupted"), (signal.SIGTERM, 143, "")]
)
def test_a_signal_ends_the_command_and_all_its_processes(
    shell: Shell, ending: signal.Signals, code: int, said: str
) -> None:
    fifo = shell.folder / "started"
    os.mkfifo(fifo)
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    java = script(shell.folder / "java", f"echo > '{fifo}'; exec sleep 1000")
    with shell.start("doctor", JAVA=java) as process:
        try:
            assert select.select([reader], [], [], BOUND)[0], "the probe did not start"
            process.send_signal(ending)
            _, err = process.communicate(timeout=BOUND)
        finally:
            process.kill()
            os.close(reader)
    assert process.returncode == code
    assert without_progress(err).strip() == said


def doctor(shell: Shell, *arguments: str, **more: str) -> tuple[int, Mapping[str, Mapping[str, Any]]]:
    """The exit code of ``rallypoint doctor`` and its findings by name, after checking that table and JSON agree."""
    report = shell.folder / "report.json"
    ran = shell.run("doctor", "--json", str(report), *arguments, **more)
    assert ran.stderr.count("\n") == (ran.returncode == 2), "one line if a server that was named cannot be used"
    told = json.loads(report.read_text())
    conditions = {condition["name"]: condition for condition in told["conditions"]}
    assert told["usable"] is (ran.returncode == 0)
    unmet = [name for name, condition in conditions.items() if not condition["met"]]
    user = "jobs on this etcd need" if "--endpoint" in arguments else "rallypoint check needs"
    last_line = f"not met: {', '.join(unmet)}" if unmet else f"everything that {user} is there"
    assert ran.stdout.splitlines()[-1] == last_line
    for name, condition in conditions.items():
        summarised = condition["verdict"] in {"absent", "not checked"} and "optional, not installed" in ran.stdout
        assert f"│ {name} " in ran.stdout or (condition["only_for"] and summarised)
        assert condition["verdict"] in {"ok", "missing", "broken", "absent", "not checked"}
        assert condition["found"]
        assert condition["todo"] or condition["verdict"] not in {"missing", "broken"}
    return ran.returncode, conditions


@pytest.mark.ci
def test_doctor_finds_all_that_check_needs(shell: Shell) -> None:
    code, found = doctor(shell)
    assert {name for name, condition in found.items() if condition["verdict"] not in {"ok", "absent"}} == set()
    assert code == 0
    assert found["etcd v2 API"]["found"].startswith("started on localhost:")
    assert find_etcd().version in found["etcd binary"]["found"]


@pytest.mark.ci
def test_doctor_on_a_server_asks_for_what_jobs_need(shell: Shell, etcd_server: EtcdServer) -> None:
    code, found = doctor(shell, "--endpoint", f"http://127.0.0.1:{etcd_server.get_port()}/")
    assert code == 0
    assert list(found) == ["python", "python-etcd", "torch", "device autoload", "endpoint", "endpoint API", "runs"]
    assert found["endpoint"]["found"] == f"etcd {find_etcd().version} answers, and is healthy"


@pytest.mark.slow
def test_doctor_recognizes_a_server_with_tls_and_one_that_hangs(
    shell: Shell, tls_etcd: EtcdServer, own_etcd: EtcdServer
) -> None:
    code, found = doctor(shell, "--endpoint", tls_etcd.get_endpoint(), **without_torch(shell))
    assert (code, found["endpoint"]["verdict"]) == (2, "broken")
    assert "speaks TLS only" in found["endpoint"]["found"]
    own_etcd.pause()
    code, found = doctor(shell, "--endpoint", own_etcd.get_endpoint(), **without_torch(shell))
    own_etcd.resume()
    assert (code, found["endpoint"]["verdict"]) == (2, "broken")
    assert "takes connections, and does not answer" in found["endpoint"]["found"]


@pytest.mark.slow
def test_doctor_reports_an_unreachable_server_as_missing(shell: Shell, dead_ports: tuple[int, int]) -> None:
    code, found = doctor(shell, "--endpoint", f"127.0.0.1:{dead_ports[0]}", **without_torch(shell))
    assert code == 2
    assert found["endpoint"]["verdict"] == "missing"
    assert "refused" in found["endpoint"]["found"]
    assert found["endpoint API"]["verdict"] == "not checked"


@pytest.mark.slow
def test_doctor_says_which_apis_a_server_has(shell: Shell) -> None:
    for enable_v2, more, told in (
        (True, (), "v2 and v3: all backends work"),
        (False, (), "v3, and no v2: for the backends rallypoint and rallypoint-etcd3"),
        (False, ("--enable-grpc-gateway=false",), "neither the v2 API nor v3 as JSON"),
    ):
        with EtcdServer(enable_v2=enable_v2, extra_args=more) as server:
            code, found = doctor(shell, "--endpoint", f"localhost:{server.get_port()}", **without_torch(shell))
        assert found["endpoint"]["verdict"] == "ok"
        assert found["endpoint API"]["found"] == told
        assert code == (1 if "v3:" in told or "v3," in told else 2), "torch is missing, or no API"


@pytest.mark.ci
def test_doctor_says_what_is_wrong_with_each_thing_that_the_user_named(shell: Shell) -> None:
    (shell.folder / "other.jar").write_bytes(b"not the pinned one")
    named = {
        "TORCHELASTIC_ETCD_BINARY_PATH": "/nonexistent/etcd",
        "TLA2TOOLS_JAR": str(shell.folder / "other.jar"),
        "JAVA": script(shell.folder / "java", "exit 3"),
    }
    code, found = doctor(shell, **named, **without_torch(shell))
    assert code == 1
    for name, variable in (("etcd binary", "TORCHELASTIC_ETCD_BINARY_PATH"), ("java", "JAVA")):
        assert found[name]["verdict"] == "broken"
        assert variable in found[name]["found"]
        assert named[variable] in found[name]["found"]
    assert found["tla2tools.jar"]["verdict"] == "broken"
    assert "sha256" in found["tla2tools.jar"]["found"]
    assert found["etcd v2 API"] == {**found["etcd v2 API"], "verdict": "not checked", "found": "needs: etcd binary"}
    assert found["torch"]["verdict"] == "missing"
    assert found["python-etcd"]["verdict"] == "ok"


@pytest.mark.slow
def test_doctor_reports_an_embedded_etcd_that_has_no_v2_api(shell: Shell) -> None:
    drop = 'for a; do shift; [ "$a" = --enable-v2 ] || set -- "$@" "$a"; done'
    named = script(shell.folder / "etcd", f'{drop}; exec "{find_etcd().path}" "$@"')
    code, found = doctor(shell, TORCHELASTIC_ETCD_BINARY_PATH=named, **without_torch(shell))
    assert code == 1
    assert found["etcd binary"]["verdict"] == "ok"
    assert found["etcd v2 API"]["verdict"] == "broken"
    assert "--enable-v2" in found["etcd v2 API"]["todo"]


def without_torch(shell: Shell) -> dict[str, str]:
    """An environment in which torch is not installed, as far as an import can tell (and doctor is faster)."""
    folder = shell.folder / "modules"
    folder.mkdir(exist_ok=True)
    (folder / "torch.py").write_text("raise ModuleNotFoundError('no torch here', name='torch')\n")
    return {"PYTHONPATH": str(folder)}
