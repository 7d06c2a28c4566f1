"""A job's history is true, outlives the job, and costs it nothing if the disk is full or hangs."""

import errno
import json
import os
import queue
import tempfile
import time
from pathlib import Path

import pytest
from click.testing import CliRunner
from scripts import ScriptJob

from rallypoint.agent.history.files import read_files
from rallypoint.cli.agent.status.command import command
from rallypoint.impl.agent.job import history_file
from rallypoint.impl.agent.job.history_file import HistoryFile, is_users_log_dir
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import isolated


def status(job):
    result = CliRunner().invoke(command, [str(job.path / "logs"), "--json", str(job.path / "status")])
    assert (result.exit_code, "skipped" in result.output) == (0, False), result.output
    [told] = json.loads((job.path / "status").read_text())["jobs"]
    return told


@pytest.mark.ci
@isolated(300)
def test_the_history_of_a_failed_job_names_the_hosts_and_the_outcome():
    script = 'say("up"); wait_for("fail"); sys.exit(7)'
    job = ScriptJob("rallypoint-c10d", "1:2", "--log-dir=logs", conf="last_call_timeout=60").runs(script, "AB")
    job.hears("up", 2)
    job.kill_agent("B")
    job.hears("up", round=2)
    job.touch("fail")
    job.ends(A=1)
    told = status(job)
    assert (told["state"], told["text"] in job.log("A")) == ("failed", True)
    assert [round["members"] for round in told["rounds"]] == [["127.0.0.1", "127.0.0.2"], ["127.0.0.1"]]
    assert told["rounds"][1]["causes"][0] in job.log("A")
    assert {(it["host"], it["kind"]) for it in told["failures"]} == {("127.0.0.2", "lost"), ("127.0.0.1", "failed")}


def test_a_line_that_a_full_disk_has_cut_off_is_written_again(tmp_path, monkeypatch):
    warnings, real_open, is_full = queue.Queue(), Path.open, True

    def open_on_full_disk(path, mode):
        if not is_full:
            return real_open(path, mode)
        with real_open(path, mode) as file:
            file.write(b'{"time": "20')
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(history_file, "tell", lambda line, _: warnings.put(line))
    monkeypatch.setattr(history_file, "CLOSE_TIMEOUT_S", 60)
    monkeypatch.setattr(Path, "open", open_on_full_disk)
    file = HistoryFile(str(tmp_path), "job", "../host", "agent")
    file.append("start", time.monotonic(), {"pid": 1})
    assert "No space left on device" in warnings.get(timeout=60)
    is_full = False
    file.append("exit", time.monotonic(), {"error": None})
    file.close()
    [agent], [problem] = read_files([tmp_path])
    assert ([line.event for line in agent.lines], "skipped 1 " in problem) == (["start", "exit"], True)
    assert warnings.empty()


@pytest.mark.parametrize("users_mode", [None, 0o755])
def test_the_folder_is_private_unless_the_user_has_created_it(users_mode, tmp_path):
    file = HistoryFile(str(tmp_path), "job", "host", "agent")
    if users_mode:
        file.path.parent.mkdir()
        file.path.parent.chmod(users_mode)
    file.append("exit", time.monotonic(), {})
    file.close()
    assert wait_until(file.path.exists, 30)
    assert file.path.parent.stat().st_mode & 0o777 == (users_mode or 0o700)


def test_a_disk_that_hangs_holds_up_neither_an_event_nor_the_exit(tmp_path, monkeypatch):
    warnings, opened, released = [], queue.Queue(), queue.Queue()

    def hang(*_):
        opened.put(None)
        released.put(released.get(timeout=60))
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(history_file, "tell", lambda line, _: warnings.append(line))
    monkeypatch.setattr(history_file, "CLOSE_TIMEOUT_S", 0.01)
    monkeypatch.setattr(Path, "open", hang)
    file = HistoryFile(str(tmp_path), "job", "host", "agent")
    for _ in range(3 * history_file.MAX_UNWRITTEN_LINES):
        file.append("alive", time.monotonic(), {})
    opened.get(timeout=60)
    file.close()
    assert [str(file.path) in line for line in warnings] == [True]
    released.put(None)
    monkeypatch.setattr(history_file, "CLOSE_TIMEOUT_S", 60)
    file.close()


def test_an_idle_agent_notes_that_it_lives(tmp_path, monkeypatch):
    monkeypatch.setattr(history_file, "find_alive_interval_s", lambda _: 0.01)
    monkeypatch.setattr(history_file, "CLOSE_TIMEOUT_S", 60)
    file = HistoryFile(str(tmp_path), "job", "host", "agent")
    assert wait_until(lambda: file.path.exists() and '"event": "alive"' in file.path.read_text(), 60)
    file.close()


def test_no_history_is_written_without_log_dir(tmp_path):
    assert not any(map(is_users_log_dir, (os.devnull, os.path.join(tempfile.gettempdir(), "torchelastic_x1"))))
    assert is_users_log_dir(str(tmp_path / "torchelastic_logs"))
