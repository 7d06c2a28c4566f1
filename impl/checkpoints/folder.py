"""Reads the folder of a training, and lets its latest start change it.

    start-N/checkpoint-STEP         Start N saves here, and into start-N-again if it repeats a step.
    checkpoint-STEP                 A complete checkpoint of Trainer is moved here.
    _starts/                        Trainer uploads nothing whose name begins with an underscore.
        number-N                    This reserves the number N.
        token-N-RANDOM              This shows the ranks of start N that they share the folder.
        owner-N/                    Start N may move and delete checkpoints for as long as this exists.
        start-N/                    With Trainer, the start-N above is a link to this.
            published-STEP          The checkpoint-STEP beside this has only links to the files of the moved one.
        discarded-start-N-STEP      This save was deleted unfinished, so no later mark makes it complete.
        rollback-N-from-STEP.PHASE  This is a ``Rollback`` of the model.
    _abandoned/, _superseded/       Rollbacks move checkpoints here. Those of inferred ones are never deleted.

The records are empty files, so they appear in one step and fit on a full volume. The folder can be moved.
"""

from __future__ import annotations

import errno
import logging
import re
import secrets
import shutil
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from rallypoint.impl.checkpoints import files
from rallypoint.model.checkpoints import choice
from rallypoint.model.checkpoints.choice import PUBLISHED, Checkpoint, Phase, Rollback, Status

logger = logging.getLogger("rallypoint.checkpoints")
RECORDS, ABANDONED, SUPERSEDED = "_starts", "_abandoned", "_superseded"
START = re.compile("start-([0-9]{6,})(-again)*")
_NUMBERED = re.compile("(start|number)-([0-9]{6})")
_ROLLBACK = re.compile(r"rollback-([0-9]+)-from-([0-9]+)(-inferred)?\.(proposed|decided|done)")


def start_name(number: int) -> str:
    return f"start-{number:06d}"


def discard_record(checkpoint: Path) -> Path:
    """Return the record that says that this save was discarded, relative to the folder."""
    return Path(RECORDS, f"discarded-{checkpoint.parent.name}-{files.parse_step(checkpoint)}")


def alias_record(checkpoint: Path) -> Path:
    return checkpoint.with_name(f"published-{files.parse_step(checkpoint)}")


def is_alias(checkpoint: Path) -> bool:
    """Tell whether this has only the links that publishing leaves behind."""
    has_record = alias_record(checkpoint).exists() and checkpoint.resolve().parent.parent.name == RECORDS
    return has_record and not files.read_outcomes(checkpoint)


def read_checkpoints(folder: Path) -> list[Checkpoint]:
    return choice.apply_rollbacks(_scan(folder), _read_rollbacks(folder))


def _scan(folder: Path) -> list[Checkpoint]:
    """List the checkpoints. Published ones come after the others, so that none is missed while it is moved."""
    found: list[Checkpoint] = []

    def add(path: Path, start: int, status: Status) -> None:
        relative, step = str(path.relative_to(folder)), int(path.name.removeprefix("checkpoint-"))
        found.append(
            Checkpoint(relative, step, start, status, relative.count("-again"), _is_users_copy(Path(relative)))
        )

    for parent in _list_starts(folder):
        number = re.match("start-([0-9]+)", parent.name)
        for path in files.list_checkpoints(parent):
            if status := _read_status(folder, path):
                add(path, max(int(number[1]), 1) if number else 1, status)
    for path in filter(files.is_marked, files.list_checkpoints(folder)):  # Other programs may own the unmarked ones.
        is_second_name = path.is_symlink() and any(path.resolve() == (folder / each.path).resolve() for each in found)
        if not is_second_name:  # It would otherwise be kept in place of its target.
            add(path, PUBLISHED, Status.COMPLETE)
    for name in files.list_names(folder / ABANDONED):
        for path in files.list_checkpoints(folder / ABANDONED / name):
            add(path, PUBLISHED, Status.ABANDONED)
    return found


def _list_starts(folder: Path) -> list[Path]:
    hidden = [name for name in files.list_names(folder / RECORDS) if START.fullmatch(name)]
    visible = [folder / name for name in files.list_names(folder) if name.startswith("start-")]
    real = [path for path in visible if not (path.is_symlink() and path.readlink().parent == Path(RECORDS))]
    return real + [folder / RECORDS / name for name in hidden]


def _read_status(folder: Path, checkpoint: Path) -> Status | None:
    outcomes = files.read_outcomes(checkpoint)
    if "failed" in outcomes or (folder / discard_record(checkpoint)).exists():
        return Status.FAILED
    if outcomes:
        return Status.COMPLETE
    return None if is_alias(checkpoint) else Status.UNFINISHED


def _read_rollbacks(folder: Path) -> list[Rollback]:
    records = filter(None, map(_ROLLBACK.fullmatch, files.list_names(folder / RECORDS)))
    return [Rollback(int(each[1]), int(each[2]), Phase(each[4]), bool(each[3])) for each in records]


def _rollback_record(rollback: Rollback) -> Path:
    kind = "-inferred" if rollback.is_inferred else ""
    return Path(RECORDS, f"rollback-{rollback.start:06d}-from-{rollback.first_step}{kind}.{rollback.phase.value}")


def _read_last_number(folder: Path) -> int:
    names = files.list_names(folder) + files.list_names(folder / RECORDS)
    return max((int(found[2]) for name in names if (found := _NUMBERED.fullmatch(name))), default=0)


def _take_number(folder: Path) -> int:
    """Reserve the next number. Round numbers and ports would not do, because they repeat in a new launch."""
    (folder / RECORDS).mkdir(parents=True, exist_ok=True)
    number = _read_last_number(folder)
    while True:
        number += 1
        with suppress(FileExistsError):
            (folder / start_name(number)).mkdir()
            (folder / RECORDS / f"number-{number:06d}").touch(exist_ok=False)  # A bucket stores no empty folder.
            (folder / RECORDS / f"owner-{number:06d}").mkdir()
            return number


def _make_room(folder: Path) -> None:
    """Delete the saves that have filled the volume so far that no start can begin."""
    for checkpoint in choice.choose_leftovers(_scan(folder), _read_last_number(folder) + 1):
        if not _is_users_copy(path := Path(checkpoint.path)):
            files.create(folder / discard_record(path))
            if not files.is_marked(folder / path) or checkpoint.status is Status.FAILED:
                files.erase(folder / path)
            else:  # No fence has stopped its workers from completing it, and from deleting the one before.
                (folder / discard_record(path)).unlink()


@dataclass(frozen=True)
class Owner:
    """Changes the folder for one start, until a later start takes over.

    A worker can be paused between a check and its action. So each change uses a path that leads through
    ``owner-N``, which the next start removes before it reads anything. The change then raises ``FileNotFoundError``.
    """

    folder: Path
    number: int

    @classmethod
    def take_over(cls, folder: Path) -> Owner:
        """Begin a new start, and clear up what the earlier ones have left."""
        created = [path for path in (folder, *folder.parents) if not path.exists()]
        try:
            owner = cls(folder, _take_number(folder))
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            _make_room(folder)
            owner = cls(folder, _take_number(folder))
        files.sync(folder / RECORDS, folder, *(path.parent for path in created))
        for name in files.list_names(folder / RECORDS):
            if name.startswith("owner-") and name < owner.home.name:
                with suppress(OSError):  # Unlike the deletion, this is atomic.
                    (folder / RECORDS / name).rename(owner.home / name)
                shutil.rmtree(owner.home / name, ignore_errors=True)
        if owner.is_latest():
            owner.finish_rollbacks()
            for checkpoint in choice.choose_early_leftovers(_scan(folder)):
                with suppress(OSError):  # The first save tries again, and reports it.
                    owner.delete(checkpoint)
        return owner

    @property
    def home(self) -> Path:
        return self.folder / RECORDS / f"owner-{self.number:06d}"

    def fenced(self, relative: str | Path) -> Path:
        """Return a path into the folder that works only until a later start takes over."""
        return self.home / ".." / ".." / relative

    def is_latest(self) -> bool:
        return _read_last_number(self.folder) == self.number

    def move(self, source: str | Path, target: str | Path) -> None:
        (self.folder / source).rename(self.fenced(target))
        files.sync((self.folder / target).parent, (self.folder / source).parent)

    def delete(self, checkpoint: Checkpoint) -> None:
        path = Path(checkpoint.path)
        if _is_users_copy(path):
            return
        if checkpoint.status is Status.UNFINISHED:  # A stale worker could create it again, write the rest, and mark it.
            files.create(self.fenced(discard_record(path)))
        self.remove(path)
        if path.parts[0] == ABANDONED:
            files.remove_if_empty(self.folder / path.parent)

    def remove(self, path: Path) -> None:
        """Take a checkpoint out of the folder in one step, and then free its space."""
        trash = self.home / secrets.token_hex(8)
        try:
            self.move(path, trash.relative_to(self.folder))
        except FileNotFoundError:
            raise
        except OSError:  # A mounted bucket or a full volume may be unable to rename.
            files.erase(self.fenced(path))
        files.erase(trash)

    def set_aside(self, path: Path, place: str) -> None:
        """Move a checkpoint into ``place``, which is ``ABANDONED`` or ``SUPERSEDED``."""
        if _is_users_copy(path):
            return
        parent = Path(place, "-".join((f"{self.number:06d}", *path.parent.parts)))
        (self.folder / parent).mkdir(parents=True, exist_ok=True)
        self.move(path, parent / path.name)
        logger.warning("%s has left the training's history, and is now in %s", self.folder / path, self.folder / parent)

    def record(self, rollback: Rollback) -> None:
        files.create(self.fenced(_rollback_record(rollback)))

    def has_open_rollback(self) -> bool:
        return any(rollback.phase is not Phase.DONE for rollback in _read_rollbacks(self.folder))

    def finish_rollbacks(self) -> bool:
        """Move abandoned checkpoints to where no other program finds them. Tell whether any rollback was open."""
        unfinished = [rollback for rollback in _read_rollbacks(self.folder) if rollback.phase is not Phase.DONE]
        for rollback in unfinished:
            checkpoints = _scan(self.folder)
            own = [each for each in checkpoints if each.start == rollback.start]
            if rollback.is_in_force(checkpoints):
                files.sync(*(self.folder / each.path for each in own))
                for checkpoint in filter(rollback.abandons, checkpoints):
                    self._abandon(checkpoint, SUPERSEDED if rollback.is_inferred else ABANDONED)
                self.record(replace(rollback, phase=Phase.DONE))
            elif rollback.start < self.number:  # Its start has ended without a checkpoint.
                for checkpoint in own:
                    self.delete(checkpoint)
            else:
                continue
            self.fenced(_rollback_record(rollback)).unlink()
            files.sync(self.folder / RECORDS)
        return bool(unfinished)

    def _abandon(self, checkpoint: Checkpoint, place: str) -> None:
        try:
            self.set_aside(Path(checkpoint.path), place)
        except OSError as error:
            if checkpoint.start == PUBLISHED:  # The rollback's record keeps only the others out of the history.
                raise
            logger.warning("%s is abandoned, but stays where it is: %s", self.folder / checkpoint.path, error)


def _is_users_copy(path: Path) -> bool:
    """Tell whether this lies in a folder like ``start-000001.backup``, which can be resumed but is never changed."""
    return path.parts[0].startswith("start-") and not START.fullmatch(path.parts[0])
