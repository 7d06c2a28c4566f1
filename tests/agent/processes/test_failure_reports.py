"""What is read and kept after a failure: exceptions, error files and the summary."""

from __future__ import annotations

import json
import logging
import os
import tempfile
import traceback

import pytest
from isolated_tests import in_own_process, read_file, write_file
from torch.distributed import DistError  # type: ignore[attr-defined]

from rallypoint.impl.agent import patches
from rallypoint.impl.agent.workers import failures
from rallypoint.impl.agent.workers.log_folders import LogFolders
from rallypoint.model.agent.workers.failures import Symptom
from rallypoint.model.agent.workers.status import WorkerStatus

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


@pytest.mark.parametrize("message", list(MESSAGES))
@pytest.mark.parametrize("later", [(), ("KeyError: 'loss'",), ("SystemExit: NCCL timeout",)])
def test_an_error_keeps_its_symptom_whatever_its_handler_raises(message, later):
    assert failures.read_symptom([*later, message]) is MESSAGES[message]
    assert failures.read_symptom(["SystemExit: 1"] * len(later)) is Symptom.NONE


@pytest.mark.parametrize("first", ERRORS)
@pytest.mark.parametrize("second", ERRORS)
def test_the_exceptions_of_a_traceback_are_found_last_first(first, second):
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


@pytest.mark.ci
@pytest.mark.parametrize("text", [None, RECORDED, RECORDED[:20], "{}"])
@pytest.mark.parametrize(("root", "notes"), [(4, ()), (5, ("a note",))])
@in_own_process
def test_the_summary_shows_the_root_cause_whatever_its_error_file_holds(text, notes, root):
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


def test_the_logs_of_a_repeated_attempt_move_to_the_folder_that_the_manual_names(tmp_path):
    folders, error_file = LogFolders(), f"{tmp_path}/attempt_0/0/error.json"
    write_file(error_file, "first")
    folders.remember(0, error_file)
    folders.make_room(0, 2)
    assert read_file(f"{tmp_path}/attempt_0_before_round_2/0/error.json") == "first"
