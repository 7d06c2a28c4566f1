"""The contracts of what is read and kept after a failure: exceptions, error files, logs, and the job's keys."""

from __future__ import annotations

import json
import logging
import os
import tempfile
import traceback
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from typing import Any

from torch.distributed import DistError, HashStore  # type: ignore[attr-defined]

from rallypoint.impl.agent import patches
from rallypoint.impl.job.imports import SharedImports
from rallypoint.impl.job.problems import Problems
from rallypoint.impl.job.record import JobStore
from rallypoint.impl.workers import failures
from rallypoint.impl.workers.log_folders import LogFolders
from rallypoint.model.job.evidence import OWN, Evidence, Failure
from rallypoint.model.job.fates import Fates
from rallypoint.model.job.machine.values import Problem, SaveStatus, Trouble
from rallypoint.model.job.record import FINISHED, LEFT, Member, Record
from rallypoint.model.job.roster import Roster
from rallypoint.model.workers.failures import Symptom
from rallypoint.model.workers.status import WorkerStatus
from rallypoint.testing.contracts.contract import for_all
from rallypoint.testing.contracts.drivers.isolation import isolated, read_file, write_file

MESSAGES = {
    "ValueError: sample 4711 is damaged": Symptom.OTHER,
    "TimeoutError: the data server has timed out": Symptom.OTHER,
    "ConnectionResetError: [Errno 104] Connection reset by peer": Symptom.CONNECTION_ERROR,
    "RuntimeError: [gloo/transport/tcp/pair.cc:547] Connection closed by peer [10.0.0.2]:4711": Symptom.PEER_LOST,
    "RuntimeError: [gloo/transport/tcp/unbound_buffer.cc:78] Timed out waiting 3000ms": Symptom.COLLECTIVE_TIMEOUT,
    "RuntimeError: ACL stream synchronize failed, error code:507048": Symptom.COLLECTIVE_TIMEOUT,
    "DistBackendError: NCCL error: unhandled system error": Symptom.COLLECTIVE_ERROR,
}
ERRORS = (KeyError(), ValueError("a: b\nmore"), RuntimeError("c"), DistError("d"))


@for_all(message=list(MESSAGES), later=[(), ("KeyError: 'loss'",), ("SystemExit: NCCL timeout",)])
def an_error_keeps_its_symptom_whatever_its_handler_raises(message: str, later: tuple[str, ...]) -> None:
    assert failures.read_symptom([*later, message]) is MESSAGES[message]
    assert failures.read_symptom(["SystemExit: 1"] * len(later)) is Symptom.NONE


@for_all(first=ERRORS, second=ERRORS)
def the_exceptions_of_a_traceback_are_found_last_first(first: Exception, second: Exception) -> None:
    try:
        try:
            raise type(first)(*first.args)
        finally:
            raise type(second)(*second.args)
    except Exception:
        status = failures.status_from_traceback(WorkerStatus(), traceback.format_exc())
    assert status.errors == tuple(traceback.format_exception_only(it)[0].split("\n")[0] for it in (second, first))
    assert status.has_runtime_error == any(isinstance(it, RuntimeError) for it in (first, second))


RECORDED = json.dumps({"message": {"message": "E", "extraInfo": {"py_callstack": "stack", "timestamp": "2000000000"}}})


@isolated
@for_all(text=[None, RECORDED, RECORDED[:20], "{}"], notes=[(), ("a note",)], root=[4, 5])
def the_summary_shows_the_root_cause_whatever_its_error_file_holds(
    text: str | None, notes: tuple[str, ...], root: int
) -> None:
    logging.disable()  # PyTorch's formatter would import much of torch.
    path = os.path.join(tempfile.mkdtemp(), "error.json")
    if text is not None:
        write_file(path, text)
    found = {9 - root: patches.read_failure(0, 100, 1, ""), root: patches.read_failure(1, 101, -9, path)}
    assert read_file(f"{path}.broken") == ("" if text in (None, RECORDED) else text)
    found[9 - root].timestamp -= 1
    ordered = failures.with_root_cause(found, root, *notes)
    assert min(ordered, key=lambda rank: ordered[rank].timestamp) == root
    summary = str(found[root].message)
    assert all(note in summary for note in notes)
    assert ("stack" in summary) == (text == RECORDED)


@isolated
@for_all(rounds=list(product([(0, 1), (0, 2), (1, 2)], repeat=3)))
def no_round_overwrites_the_logs_of_another(rounds: Sequence[tuple[int, int]]) -> None:
    """Each round has the number of its attempt and its own number. Both repeat if the store is lost."""
    folders, parent = LogFolders(), Path(tempfile.mkdtemp())
    for index, (attempt, number) in enumerate(rounds):
        folders.make_room(attempt, number)
        write_file(error_file := f"{parent}/attempt_{attempt}/0/error.json", str(index))
        folders.remember(attempt, error_file)
        folders.remember(attempt, os.devnull)
    assert sorted(file.read_text() for file in parent.glob("*/0/error.json")) == ["0", "1", "2"]
    if rounds[0][0] == rounds[1][0]:
        assert read_file(f"{parent}/attempt_{rounds[0][0]}_before_round_{rounds[1][1]}/0/error.json") == "0"


def create_store() -> Any:
    return HashStore()


@for_all(marks=[it for count in range(3) for it in product(["hint", "proof", "stop"], repeat=count)])
def a_hint_of_a_death_never_counts_as_proof_or_replaces_it(marks: Sequence[str]) -> None:
    job, members = JobStore(create_store()), (Member("a", "a1", "a"), Member("b", "b1", "b"))
    for mark in marks:
        if mark == "stop":
            job.mark_stopped("b1")
        else:
            job.mark_dead("b1", is_proved=mark == "proof")
    is_proved = bool(set(marks) - {"hint"})
    assert job.find_marked(["a1", "b1"]) == ({"b1"} if is_proved else set())
    assert job.find_stopped(Record(), Roster(members)) == ((1,) if is_proved else ())
    is_gone = "proof" in marks or list(marks[:1]) == ["hint"]
    assert job.read_fates(members) == Fates(dead=frozenset({"b1"} if is_gone else ()))


@for_all(report=["", FINISHED, LEFT], status=list(SaveStatus), lifetime=[0, 60])
def what_a_member_has_stored_is_read_back_until_it_is_deleted(
    report: str, status: SaveStatus, lifetime: int, has_failed: bool
) -> None:
    """A member of an earlier release has no lifetime, and gives no evidence."""
    store, members = create_store(), (Member("a", "a1", "a", lifetime=lifetime), Member("b", "b1", "b"))
    writer, reader = JobStore(store), JobStore(store)
    evidence = Evidence(Failure(OWN, 3)) if has_failed else Evidence()
    writer.write_evidence("a1", evidence)
    for each in SaveStatus.SAVING, status:
        writer.write_save_status("a1", each)
    for each_report in (report, LEFT) if report else ():
        writer.write_report("a1", each_report)
    call = reader.call_roll(Roster(members), {"a", "b"})
    assert call is not None
    assert tuple(call.finished) == ((0,) if report == FINISHED else ())
    assert reader.read_evidence(members) == (
        evidence if has_failed or (lifetime and report != FINISHED) else None,
        None,
    )
    assert reader.read_save_statuses(members) == (status, SaveStatus.UNKNOWN)
    assert reader.read_fates(members).left == ({"a1"} if report else set())
    assert reader.read_fates(members[::-1]) == reader.read_fates(members)
    writer.delete_reports(["a1"])
    assert store.num_keys() == 0


@for_all()
def the_record_is_replaced_only_by_a_node_that_knows_its_latest_version(is_overtaken: bool, has_reread: bool) -> None:
    store = create_store()
    first, second = JobStore(store), JobStore(store)
    before = first.read_record()
    if is_overtaken:
        second.update_record(lambda record: record._replace(round=2))
    if has_reread:
        first.read_record()
    assert first.replace_record(before, Record(round=1)) != is_overtaken
    assert second.read_record().round == (2 if is_overtaken else 1)


@for_all(max_bytes=[3, 100])
def a_standby_fetches_each_list_of_imports_once(max_bytes: int) -> None:
    store = create_store()
    member, standby = SharedImports(store), SharedImports(store)
    for text in b"", b"a /lib\n", b"b /lib\n":
        if text:
            member.publish("program", text)
        assert [standby.fetch("program", max_bytes) for _ in range(2)] == [text[:max_bytes], b""]


@for_all(kind=list(Trouble))
def a_problem_is_raised_as_the_error_that_it_came_from(kind: Trouble) -> None:
    problems = Problems()
    for text in "first", "second":
        error = problems.to_error(Problem(kind, text))
        assert (str(error), problems.from_error(error)) == (text, Problem(kind, text))
        other = type(error)("another")
        assert problems.to_error(problems.from_error(other)) is other
