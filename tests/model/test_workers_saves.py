"""The rules for telling a save from other writing, as model/agent/workers/saves.py states them."""

from __future__ import annotations

import pytest
from worker_samples import POSTURES, TRAINING

from rallypoint.model.agent.job.evidence import (
    WAITING,
)
from rallypoint.model.agent.workers import saves
from rallypoint.model.agent.workers.status import Sample, Usage, WorkerStatus


def watch_file(file, bytes_per_s, seconds, *, trains=True):
    """The file is opened at the time 0."""
    watch = saves.FileWatch(0)
    for now in range(seconds + 1):
        statuses = [TRAINING._replace(collectives={"0": 50 + now * trains})]
        watch = saves.follow_files(watch, [file._replace(position=bytes_per_s * now)], statuses, now)
    return watch


MODEL = saves.WrittenFile("/out/model.pt", 0, local_rank=0)


@pytest.mark.parametrize(
    ("file", "bytes_per_s", "seconds", "trains", "is_save"),
    [
        pytest.param(MODEL, 0, 0, True, True, id="just opened"),
        pytest.param(MODEL, 100, 100, False, True, id="slow save while the training stands still"),
        pytest.param(MODEL, 10**6, 100, True, True, id="asynchronous save"),
        pytest.param(MODEL, 0, 31, False, False, id="abandoned"),
        pytest.param(MODEL._replace(path="/out/run.tracker"), 30_000, 11, True, False, id="binary log"),
        pytest.param(MODEL._replace(is_appended=True), 100, 1, True, False, id="appended log"),
        pytest.param(MODEL._replace(path="/out/train.log.1"), 100, 1, True, False, id="named log"),
        pytest.param(MODEL._replace(path="/out/predictions.jsonl"), 10**6, 1, False, True, id="large text"),
    ],
)
def test_a_checkpoint_grows_fast_or_is_new(file, bytes_per_s, seconds, trains, is_save):
    assert saves.follow_save(-99, [], watch_file(file, bytes_per_s, seconds, trains=trains))[1] == is_save


def test_a_save_that_a_worker_has_announced_ends_with_the_worker():
    watch = saves.FileWatch(100)
    assert saves.follow_save(0, [WorkerStatus(is_saving=True)], watch)[1]
    assert not saves.follow_save(0, [WorkerStatus(is_saving=True, is_exiting=True)], watch)[1]


@pytest.mark.parametrize(
    ("sample", "file", "bytes_per_s", "is_writing"),
    [
        pytest.param(Sample(TRAINING), MODEL, 100, True, id="growing file"),
        pytest.param(Sample(TRAINING), MODEL._replace(local_rank=1), 100, False, id="another worker's"),
        pytest.param(Sample(TRAINING), MODEL, 0, False, id="idle file"),
        pytest.param(Sample(TRAINING, awaits_disk=True), MODEL, 0, True, id="fsync"),
        pytest.param(Sample(TRAINING._replace(is_silent=True)), MODEL, 0, True, id="pickling for an open file"),
        pytest.param(Sample(TRAINING._replace(is_saving=True)), MODEL, 0, True, id="torch.save"),
        pytest.param(Sample(POSTURES[WAITING]._replace(is_saving=True)), MODEL, 0, False, id="barrier in a save"),
        pytest.param(Sample(WorkerStatus(has_left_groups=True), own=Usage(0, 0, 1)), MODEL, 0, True, id="results"),
    ],
)
def test_a_stop_waits_only_for_a_save_that_goes_on(sample, file, bytes_per_s, is_writing):
    writer = saves.follow_writer(saves.Writer(written_bytes=0), 0, sample, watch_file(file, bytes_per_s, 5))
    assert writer.is_writing(5) == is_writing
