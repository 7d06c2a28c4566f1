"""A node's trace has the documented format and is read back, even if it is cut off. Other files are refused."""

from __future__ import annotations

import json
import os
import re
import signal
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from rallypoint.cli.main import main
from rallypoint.impl.core import trace
from rallypoint.impl.etcd.client import EtcdV2
from rallypoint.impl.etcd.rendezvous import Driver, EtcdRendezvous
from rallypoint.impl.etcd.trace import TRACE_FORMAT
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd.rules import Rules, active_version_key
from rallypoint.model.etcd.worker import Worker
from rallypoint.testing.traces.files import FIELDS, HEAD, Run, read, read_runs
from rallypoint.testing.traces.protocols import of
from rallypoint.testing.traces.record import ASK, Met, Record
from rallypoint.testing.traces.replay import RejectedError, replay, replay_worker

pytestmark = pytest.mark.ci

FORMAT = Path(__file__).parents[3] / "spec" / "TRACE_FORMAT.md"


def test_the_page_names_every_event_and_every_field() -> None:
    page = FORMAT.read_text(encoding="utf-8")
    assert set(re.findall(r"^\| `(\w+)` \|", page, re.M)) == {*FIELDS, *HEAD}
    for event, fields in FIELDS.items():
        [row] = re.findall(rf"^\| `{event}` \| (.*) \| .* \|$", page, re.M)
        named = {name for name in re.findall(r"`(\w+)`", row) if name in {*fields, *HEAD, "request", "reply"}}
        assert named == set(fields), event
    assert f"Format number: **{TRACE_FORMAT.number}**" in page


STORED = Path(__file__).parent / "fe4b8a2"
"""The traces of two nodes of that release on each API of etcd. They form two rounds, and close the run."""


def test_stored_traces_open_whole() -> None:
    runs = read_runs([STORED])
    assert [run.root.rpartition("/")[2] for run in runs] == ["rdzv", "rdzv3"]
    for run in runs:
        lines = [json.loads(line) for source in run.sources for line in source.path.read_text().splitlines()]
        assert replay(run.rules, run.histories).requests == sum(bool(line.get("reply")) for line in lines) > 30
        assert sorted(item.rank for one in run.histories for item in one if isinstance(item, Met)) == [0, 0, 1, 1]


def test_stored_traces_hold(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert main(["trace", str(STORED), "--json", str(tmp_path / "report.json")]) == 0
    last = capsys.readouterr().out.splitlines()[-1]
    version = json.loads((tmp_path / "report.json").read_text())["tools"]["TLC"]
    assert last.startswith("2 runs, 111 events: 2 holds")
    assert last.endswith(f"; TLC {version}")
    assert version[:1].isdigit()
    assert "Day Month" not in version


def test_requests_are_not_intercepted_when_tracing_is_off(
    etcd_server: EtcdServer, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(trace.TRACE_VARIABLE, raising=False)
    run = EtcdRendezvous(etcd_server.get_client(), prefix, "job", 1, 1, 10, 1)
    assert (type(run._driver), type(run._side_driver), type(run._driver.client)) == (Driver, Driver, EtcdV2)
    assert run.trace is None
    run.leave()


def test_the_same_answer_is_written_once(
    etcd_server: EtcdServer, prefix: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv(trace.TRACE_VARIABLE, str(tmp_path))
    run = EtcdRendezvous(etcd_server.get_client(), prefix, "job", 1, 1, 10, 1)
    run.rendezvous_barrier()
    [file] = tmp_path.iterdir()
    questions = []
    for _ in range(10):
        run.membership_status()
        questions.append(file.read_text().count('"kind":"ask"'))
    run.set_closed()
    run.membership_status()
    questions.append(file.read_text().count('"kind":"ask"'))
    run.leave()
    assert len(set(questions[:-1])) == 1
    assert questions[-1] > questions[0]


def test_a_directory_that_cannot_be_written_is_one_line(
    etcd_server: EtcdServer, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(trace.TRACE_VARIABLE, "/dev/null/traces")
    with pytest.raises(ValueError, match=r"no trace can be written .*RALLYPOINT_TRACE") as error:
        EtcdRendezvous(etcd_server.get_client(), prefix, "job", 1, 1, 10, 1)
    assert "\n" not in str(error.value)


def test_a_failed_write_to_the_trace_raises_no_error(tmp_path: Path) -> None:
    one = trace.Trace(str(tmp_path), Rules(1, 1), TRACE_FORMAT)
    file = one._file
    assert file is not None
    os.close(file)
    assert one.line("left", by="a", at="create") == 0
    assert one.line("left", by="a", at="create") == 0
    [path] = tmp_path.iterdir()
    assert len(path.read_text().splitlines()) == 1


def test_a_trace_stays_readable_if_signals_interrupt_its_writes(tmp_path: Path) -> None:
    recorder = trace.Trace(str(tmp_path), Rules(1, 1), TRACE_FORMAT)
    before = signal.signal(signal.SIGPROF, signal.default_int_handler)
    try:
        for _ in range(30):
            with suppress(KeyboardInterrupt):
                signal.setitimer(signal.ITIMER_PROF, 0.001)
                while True:
                    recorder.record_joined("1", 0, 1, "")
    finally:
        signal.signal(signal.SIGPROF, before)
    [path] = tmp_path.iterdir()
    assert len(read(path).history) == len(path.read_text().splitlines()) - 1


def test_a_node_may_join_again_after_a_signal_has_kept_a_reply_out_of_its_trace(tmp_path: Path) -> None:
    rules = Rules(1, 1)
    recorder = trace.Trace(str(tmp_path), rules, TRACE_FORMAT)
    for name in ("first", "second"):
        worker = of(rules).starts(rules, Worker(name), name, False)[0]
        recorder.record_attempt(worker)
        recorder.record_request(of(rules).machine.want(rules, worker))
        recorder.record_end()
    [run] = read_runs([tmp_path])
    assert replay(run.rules, run.histories).requests == 0


def test_a_fork_goes_on_in_a_file_of_its_own(tmp_path: Path) -> None:
    one = trace.Trace(str(tmp_path), Rules(1, 1), TRACE_FORMAT)
    one.record_attempt(Worker("parent"))
    pid = os.fork()
    if pid == 0:
        one.record_attempt(Worker("child"))
        os._exit(0)
    os.waitpid(pid, 0)
    sources = [read(path) for path in tmp_path.iterdir()]
    assert sorted(item.worker.id for source in sources for item in source.history) == ["child", "parent"]  # type: ignore[union-attr]


def test_a_fork_does_not_record_that_its_parent_leaves(tmp_path: Path) -> None:
    one = trace.Trace(str(tmp_path), Rules(1, 1), TRACE_FORMAT)
    driver = Mock(worker=Worker("parent", "member"))
    one.attach(driver)
    one.record_attempt(Worker("parent"))
    pid = os.fork()
    if pid == 0:
        driver.resign()
        os._exit(0)
    os.waitpid(pid, 0)
    driver.resign()
    [path] = tmp_path.iterdir()
    assert path.read_text().count('"event":"left"') == 1


def test_every_line_of_a_recorded_job_is_read(job: Run) -> None:
    lines = sum(len(source.path.read_text().splitlines()) for source in job.sources)
    items = sum(len(source.history) for source in job.sources)
    assert items < lines < items * 4  # a request is two lines, and mostly a step
    afters = [item.after for history in job.histories for item in history if isinstance(item, Record)]
    assert sum(after is not None for after in afters) >= 30
    assert not any(source.cut for source in job.sources)


@pytest.mark.parametrize("lost", [2, 40, 400])
def test_a_last_line_that_is_cut_off_is_reported_and_the_rest_is_validated(lost: int, job: Run, tmp_path: Path) -> None:
    for source in job.sources:
        data = source.path.read_bytes()
        (tmp_path / source.path.name).write_bytes(data[:-lost])
    [run] = read_runs([tmp_path])
    assert sum(source.cut for source in run.sources) >= len(run.sources) - 1  # One cut may fall between two lines.
    assert replay(run.rules, run.histories).requests > 50


def _edited(change: Callable[[dict[str, Any]], Any], line: int) -> Callable[[list[str]], None]:
    def edit(lines: list[str]) -> None:
        event = json.loads(lines[line])
        change(event)
        lines[line] = json.dumps(event)

    return edit


BAD: dict[str, tuple[Callable[[list[str]], Any], str]] = {
    "empty": (lambda lines: lines.clear(), "line 1: the file is empty"),
    "no JSON": (lambda lines: lines.insert(1, "{"), "line 2: no JSON"),
    "deep": (lambda lines: lines.insert(1, "[" * 100_000), "line 2: no JSON"),
    "no event": (lambda lines: lines.insert(1, '{"event": "party"}'), "line 2: no event"),
    "list": (_edited(lambda e: e.update(event=[]), 1), "line 2: no event"),
    "root": (_edited(lambda e: e["rules"].update(root=[1]), 0), "line 1: rules.root: [1] is no str"),
    "gap": (lambda lines: lines.pop(3), "line 4: number 4 where 3 is due"),
    "no opening": (lambda lines: lines.pop(0), "line 1: number 1 where 0 is due"),
    "other format": (_edited(lambda e: e.update(format=3), 0), "line 1: format 3, known is 5 and 2"),
    "other rules": (_edited(lambda e: e["rules"].pop("root"), 0), "line 1: rules.root: this field is missing"),
    "bad rules": (_edited(lambda e: e["rules"].update(min_workers=0), 0), "line 1: min_workers=0"),
    "field": (_edited(lambda e: e.update(colour=1), 2), "line 3: unknown fields: colour"),
    "type": (_edited(lambda e: e.update(index="7"), 2), "line 3: index: '7' is no int"),
    "kind": (_edited(lambda e: e.update(kind="party"), 1), "line 2: kind: 'party' is unknown"),
    "request": (_edited(lambda e: e["request"].update(key=7), 1), "line 2: request.key: 7 is no str"),
    "reply": (_edited(lambda e: e.update(to=99), 2), "line 3: a reply to request 99"),
    "worker": (_edited(lambda e: e["worker"].update(pc="lunch"), 3), "line 4: not the state of a node"),
}


@pytest.mark.parametrize("name", BAD)
def test_an_invalid_trace_gets_a_one_line_error_with_file_and_line(
    name: str, job: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    change, message = BAD[name]
    lines = job.sources[0].path.read_text().splitlines()
    change(lines)
    file = tmp_path / "bad.jsonl"
    file.write_text("".join(line + "\n" for line in lines))
    assert main(["trace", str(file)]) == 2
    [told] = capsys.readouterr().err.splitlines()
    assert f"{file}, {message}" in told


def test_a_broken_document_is_a_rejection(job: Run) -> None:
    look = etcd.Get(active_version_key(job.rules))
    history, at = next(
        (list(source.history), place)
        for source in job.sources
        for place, item in enumerate(source.history)
        if isinstance(item, Record) and item.kind == ASK and item.request == look and isinstance(item.reply, etcd.Done)
        if any(isinstance(earlier, Met) for earlier in source.history[:place])  # The node has joined a round.
    )
    record = history[at]
    assert isinstance(record, Record)
    history[at] = replace(record, reply=etcd.Done("{"))
    with pytest.raises(RejectedError, match="not a rendezvous document"):
        replay_worker(job.rules, 0, history)


def test_folders_and_files_without_a_trace_are_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["trace", str(tmp_path)]) == 2
    assert main(["trace", str(tmp_path / "nowhere")]) == 2
    assert main(["trace"]) == 2
    assert len(capsys.readouterr().err.splitlines()) == 3


def test_one_run_with_two_sets_of_rules_is_refused(job: Run, tmp_path: Path) -> None:
    lines = job.sources[0].path.read_text().splitlines()
    _edited(lambda event: event["rules"].update(max_workers=5), 0)(lines)
    (tmp_path / "other.jsonl").write_text("".join(line + "\n" for line in lines))
    with pytest.raises(UnusableError, match=r"one run with two sets of rules .* differ in max_workers:"):
        read_runs([tmp_path, job.sources[1].path])


def test_a_file_that_is_named_in_two_ways_is_one_node(tmp_path):
    (tmp_path / "link.jsonl").symlink_to(min(STORED.iterdir()))
    named_twice = read_runs([STORED, tmp_path, STORED / ".." / STORED.name])
    assert [source.path for run in named_twice for source in run.sources] == [
        source.path for run in read_runs([STORED]) for source in run.sources
    ]


@pytest.mark.parametrize("end", [b"", b"\n\n\n", b"\r\n \r\n "])
def test_an_editor_may_change_the_end_of_a_trace(end, tmp_path):
    original = min(STORED.iterdir())
    (tmp_path / "trace.jsonl").write_bytes(original.read_bytes().rstrip() + end)
    saved = read(tmp_path / "trace.jsonl")
    assert (saved.history, saved.cut) == (read(original).history, False)


def test_blank_lines_are_ignored_anywhere_but_count_as_lines(tmp_path):
    original, spaced = min(STORED.iterdir()), tmp_path / "trace.jsonl"
    spaced.write_bytes(b"\n" + original.read_bytes().replace(b"\n", b"\n \r\n"))
    assert read(spaced).history == read(original).history
    assert read(spaced).lines == [2 * line for line in read(original).lines]
    spaced.write_bytes(b"\n\n" + original.read_bytes().replace(b"\n", b"\n\nnonsense\n", 1))
    with pytest.raises(UnusableError, match="line 5: no JSON"):
        read(spaced)
