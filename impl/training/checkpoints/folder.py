"""Reads the folder of a training, and finds the checkpoint to resume from.

start-N/checkpoint-STEP         Start N saves here, and into start-N-again if it repeats a step.
checkpoint-STEP                 A complete checkpoint of Trainer is moved here, and leaves an alias behind.
_abandoned/, _superseded/       Rollbacks move checkpoints here. Nothing in _superseded is ever deleted.
_starts/                        These are the records. None of them outranks the marks of a complete checkpoint.
    number-N                    This reserves the number N.
    token-N-RANDOM              This shows the ranks of start N that they share the folder.
    owner-N/                    Start N may move and delete checkpoints for as long as this exists.
    KIND-start-N-STEP           This is a ``Record`` about one save.
    moving-RANDOM               This names the source and the target of a move that has not ended.
    rollback-N-from-STEP.PHASE  This is a ``Rollback`` of the model.
    start-N/                    A stored folder of Trainer may have a start here. Its start-N is a link to this.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum
from functools import partial
from itertools import chain
from pathlib import Path

from rallypoint.impl.training.checkpoints import files, marks
from rallypoint.model.training.checkpoints import choice
from rallypoint.model.training.checkpoints.choice import PUBLISHED, Checkpoint, Phase, Rollback, Status

logger = logging.getLogger("rallypoint.checkpoints")
RECORDS, ABANDONED, SUPERSEDED = "_starts", "_abandoned", "_superseded"
START = re.compile("start-([0-9]{6,})((?:-again)*|-again-([0-9]+))")
_LONGEST_CHAIN = 36  # A stored name may have one "-again" for each repetition, up to the longest name.
_NUMBERED = re.compile("(start|number)-([0-9]{6})")
_ROLLBACK = re.compile(r"rollback-([0-9]+)-from-([0-9]+)(-inferred)?\.(proposed|decided|done)")
_SET_ASIDE = re.compile("[0-9]{6,}(-.*start-.*)?")
_LOOKALIKES = ("checkpoint-*", "*/checkpoint-*", "*/start-*/checkpoint-*", "_*/*/checkpoint-*")
_REASONS = {
    Status.UNKNOWN: "nothing says that it is complete",
    Status.DAMAGED: "the marks of some ranks are missing",
    Status.UNFINISHED: "its save was cut short, or not every rank has entered it",
    Status.FAILED: "its save has failed",
    Status.REMOVED: "the checkpoint to which its files were linked has been removed",
}


class Record(Enum):
    BEGUN = "begun"  # The save has begun, and is not complete. So the marks that it lacks were not lost.
    DISCARDED = "discarded"  # A later start deletes the save, so a rank that still writes must not mark it.
    DELEGATED = "delegated"  # Rank 0 waits no longer, so the last rank writes the file list.
    LINKED = "linked"  # It is an alias. The content identifies its folder, so that this says nothing about a copy.

    def locate(self, folder: Path, checkpoint: Path) -> Path:
        return folder / RECORDS / f"{self.value}-{checkpoint.parent.name}-{files.parse_step(checkpoint)}"


def start_name(number: int, repetition: int = 0) -> str:
    return f"start-{number:06d}" + ("-again" * repetition if repetition <= _LONGEST_CHAIN else f"-again-{repetition}")


def parse_repetition(name: str) -> int:
    return int(found[3]) if (found := START.fullmatch(name)) and found[3] else name.count("-again")


def identify(alias: Path) -> str:
    """Return a text that no copy of this folder shares."""
    status = alias.stat()
    return f"{status.st_ino} {status.st_ctime_ns}"


def _read_numbers(folder: Path) -> set[int]:
    return {int(found[2]) for name in files.list_names(folder) if (found := _NUMBERED.fullmatch(name))}


def read_recorded_starts(folder: Path) -> set[int]:
    """Return the starts that have left a record of their beginning in this very folder."""
    return _read_numbers(folder / RECORDS)


def read_last_number(folder: Path) -> int:
    return max(_read_numbers(folder) | read_recorded_starts(folder), default=0)


def read_rollbacks(folder: Path) -> list[Rollback]:
    records = filter(None, map(_ROLLBACK.fullmatch, files.list_names(folder / RECORDS)))
    return [Rollback(int(each[1]), int(each[2]), Phase(each[4]), bool(each[3])) for each in records]


def name_rollback_record(rollback: Rollback) -> Path:
    kind = "-inferred" if rollback.is_inferred else ""
    return Path(RECORDS, f"rollback-{rollback.start:06d}-from-{rollback.first_step}{kind}.{rollback.phase.value}")


def read_checkpoints(folder: Path) -> list[Checkpoint]:
    """List the checkpoints as their marks and the rollbacks describe them. This does not check their files."""
    return choice.apply_rollbacks(scan(folder), read_rollbacks(folder))


def is_whole(folder: Path, checkpoint: Checkpoint) -> bool:
    return not marks.find_damage(folder / checkpoint.path)


def is_only_edited(folder: Path, checkpoint: Checkpoint, other: Checkpoint) -> bool:
    return marks.is_only_edited(folder / checkpoint.path, folder / other.path)


def find_newest(folder: Path, checkpoints: Sequence[Checkpoint]) -> Checkpoint | None:
    """Return the checkpoint to resume from. Warn if it, or one that it passes over, is not whole."""
    newest = choice.choose_resumed(checkpoints, partial(is_whole, folder), partial(is_only_edited, folder))
    for each in choice.list_complete(checkpoints):
        damage = marks.find_damage(path := folder / each.path)
        if damage and each == newest:
            logger.warning(
                "using %s, although %s. Unless you or your program have changed it on purpose, stop the job, and "
                "restore it from a backup or remove it",
                *(path, damage),
            )
        elif damage:
            _warn_of(path, damage)
        if each == newest:
            break
    for each in checkpoints:
        if each.status is Status.UNKNOWN and (newest is None or each.step > newest.step):
            files.list_names(folder / each.path)  # This raises an error if it is unreadable, as it may be the newest.
    return newest


def require_fresh_start(folder: Path, checkpoints: Sequence[Checkpoint]) -> None:
    """Raise RuntimeError if a training that starts at step 0 might throw away the progress in one of these."""
    for each in choice.list_doubtful(checkpoints):
        if files.list_data(path := folder / each.path):
            raise RuntimeError(describe_refusal(path, _REASONS[each.status]))


def describe_refusal(checkpoint: Path, reason: str) -> str:
    return (
        f"cannot resume from {checkpoint}, because {reason}. Restore it from a backup, or remove it to "
        f"train from step 0. If you know that it is whole as it is, run: {marks.describe_acceptance(checkpoint)}"
    )


def explain_choice(
    folder: Path, checkpoints: Sequence[Checkpoint], chosen: Checkpoint | None, defects: dict[int, str]
) -> None:
    """Warn of all that looks like a checkpoint with more progress than the chosen one."""
    rollbacks = read_rollbacks(folder)
    for each in checkpoints:
        is_given_up = any(it.covers(each) for it in rollbacks)  # To accept it would get it deleted.
        is_ahead = chosen is None or (each.step > chosen.step and not each.is_torn and not is_given_up)
        if is_ahead and each.status in _REASONS and files.list_data(folder / each.path):
            defect = defects.get(each.step) if each.start == PUBLISHED else None
            _warn_of(folder / each.path, defect or _REASONS[each.status])
    if chosen is None:
        known = {(folder / each.path).resolve() for each in checkpoints if each.status is not Status.ABANDONED}
        found = chain.from_iterable(map(folder.glob, _LOOKALIKES))
        with suppress(OSError, StopIteration):
            logger.warning(
                "the training starts at step 0 beside %s. If that is one of its checkpoints, put it into %s as a "
                "folder named checkpoint-STEP, and start again",
                next(path for path in found if path.resolve() not in known),
                folder,
            )


def _warn_of(checkpoint: Path, reason: str) -> None:
    logger.warning(
        "not resuming from %s, because %s. To resume from it, stop the job and restore it from a backup. "
        "If you know that it is whole as it is, run this instead: %s",
        *(checkpoint, reason, marks.describe_acceptance(checkpoint)),
    )


def scan(folder: Path) -> list[Checkpoint]:
    """List the checkpoints. Published ones come after the others, so that none is missed while it is moved."""
    found: list[Checkpoint] = []
    resolved = folder.resolve()

    def add(path: Path, start: int, status: Status, *, has_own_name: bool = True) -> None:
        relative, step = path.relative_to(folder), int(path.name.removeprefix("checkpoint-"))
        is_users_copy = not has_own_name or path.resolve() != resolved / relative  # A link leads to it.
        is_alias = start != PUBLISHED and _shares_marks(path, folder / path.name)
        repetition = parse_repetition(relative.parent.name)
        is_incomplete = status in (Status.UNFINISHED, Status.FAILED)
        progress = (files.measure(path), marks.is_torn(path)) if is_incomplete else (0, False)
        found.append(Checkpoint(str(relative), step, start, status, repetition, is_users_copy, is_alias, *progress))

    for parent in _list_starts(folder):
        number = re.match("start-([0-9]+)", parent.name)
        for path in files.list_checkpoints(parent):
            start = max(int(number[1]), 1) if number else 1
            add(path, start, _read_status(folder, path), has_own_name=bool(START.fullmatch(parent.name)))
    for path in files.list_checkpoints(folder):
        add(path, PUBLISHED, marks.read_status(path))
    for name in filter(_SET_ASIDE.fullmatch, files.list_names(folder / ABANDONED)):
        for path in files.list_checkpoints(folder / ABANDONED / name):
            add(path, PUBLISHED, Status.ABANDONED)
    return found


def _list_starts(folder: Path) -> list[Path]:
    hidden = [name for name in files.list_names(folder / RECORDS) if START.fullmatch(name)]
    visible = [folder / name for name in files.list_names(folder) if name.startswith("start-")]
    real = [path for path in visible if not (path.is_symlink() and path.readlink().parent == Path(RECORDS))]
    return real + [folder / RECORDS / name for name in hidden]


def _read_status(folder: Path, checkpoint: Path) -> Status:
    status = marks.read_status(checkpoint)
    if status is Status.COMPLETE and _has_lost_its_original(folder, checkpoint):
        return Status.REMOVED
    if status in (Status.UNKNOWN, Status.DAMAGED):
        if Record.BEGUN.locate(folder, checkpoint).exists():
            return Status.UNFINISHED
        if checkpoint.with_name(f"published-{files.parse_step(checkpoint)}").exists():
            return Status.DAMAGED  # This file says that it is an alias without marks.
    return status


def _has_lost_its_original(folder: Path, alias: Path) -> bool:
    """Tell whether the user has removed the published checkpoint of this alias.

    That is not known in a copy of the folder, or after a start of a release that may have deleted it as a duplicate.
    """
    with suppress(FileNotFoundError, PermissionError):
        record = Record.LINKED.locate(folder, alias)
        if not (folder / alias.name).exists() and record.read_bytes() == identify(alias).encode():
            unrecorded = map(start_name, _read_numbers(folder) - read_recorded_starts(folder))
            return all(name < alias.parent.name for name in unrecorded)
    return False


def _shares_marks(checkpoint: Path, published: Path) -> bool:
    if not published.is_dir() or published.is_symlink():
        return False
    return any(files.is_same(checkpoint / name, published / name) for name in marks.list_marks(checkpoint)[:1])
