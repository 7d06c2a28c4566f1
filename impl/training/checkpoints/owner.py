"""Lets the latest start change the folder of a training."""

from __future__ import annotations

import filecmp
import os
import re
import secrets
import shlex
import shutil
import stat
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from rallypoint.impl.training.checkpoints import files, marks
from rallypoint.impl.training.checkpoints.folder import (
    ABANDONED,
    RECORDS,
    START,
    SUPERSEDED,
    Record,
    logger,
    name_rollback_record,
    read_last_number,
    read_rollbacks,
    scan,
    start_name,
)
from rallypoint.model.training.checkpoints import choice
from rallypoint.model.training.checkpoints.choice import PUBLISHED, Checkpoint, Phase, Rollback, Status

_MENTIONED_START = re.compile("(?:[a-z]+-start|rollback|owner)-([0-9]{6})")
_MOVE = re.compile(2 * r"((?:[\w-]+/)*checkpoint-[0-9]+)\n")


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
            if error.errno not in files.FULL_VOLUME:
                raise
            for checkpoint in choice.choose_torn(scan(folder), read_last_number(folder) + 1, free_bytes=0):
                with suppress(OSError):
                    _delete(folder, checkpoint)
            owner = cls(folder, _take_number(folder))
        files.sync(folder / RECORDS, folder, *(path.parent for path in created))
        for name in files.list_names(folder / RECORDS):
            if name.startswith("owner-") and name < owner.home.name:
                with suppress(OSError):  # Unlike the deletion, this is atomic. Another user's folder may refuse it.
                    (folder / RECORDS / name).rename(owner.home / name)
                for parent in (owner.home, folder / RECORDS):
                    shutil.rmtree(parent / name, ignore_errors=True)
        if owner.is_latest():
            owner._finish_moves()
            owner.finish_rollbacks()
            owner.forget_complete_saves(checkpoints := scan(folder))
            for checkpoint in choice.choose_repeated(checkpoints, owner.number):  # Rank 0 may die before each save.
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
        return read_last_number(self.folder) == self.number

    def removes_records(self) -> bool:
        """Tell whether this start's rank 0 is known to run a release that removes ``Record.BEGUN``."""
        return bool((self.folder / RECORDS / f"number-{self.number:06d}").stat().st_size)

    def delete(self, checkpoint: Checkpoint) -> None:
        _delete(self.fenced("."), checkpoint)

    def forget_complete_saves(self, checkpoints: list[Checkpoint]) -> None:
        """Remove the records of a save's beginning that a kill has left."""
        for each in checkpoints:
            if each.status is Status.COMPLETE and each.start != PUBLISHED and not each.is_users_copy:
                Record.BEGUN.locate(self.fenced("."), Path(each.path)).unlink(missing_ok=True)

    def move(self, source: Path, target: Path) -> None:
        """Rename a checkpoint. A bucket does that file by file, so a record lets the next start finish it."""
        record = self.fenced(Path(RECORDS, f"moving-{secrets.token_hex(8)}"))
        try:
            files.create(record, f"{source}\n{target}\n")
            (self.folder / source).rename(self.fenced(target))
        except OSError:
            self._finish_moves()
            if (self.folder / source).exists():
                raise
        files.sync((self.folder / target).parent, (self.folder / source).parent)
        record.unlink(missing_ok=True)

    def _finish_moves(self) -> None:
        for name in files.list_names(records := self.fenced(RECORDS)):
            if name.startswith("moving-"):
                try:
                    if move := _MOVE.fullmatch((records / name).read_text(errors="replace")):
                        _move_remaining_files(self.fenced(move[1]), self.fenced(move[2]))
                    (records / name).unlink()
                except OSError as error:
                    logger.warning("cannot finish the move in %s: %s", self.folder / RECORDS / name, error)

    def set_aside(self, path: Path, place: str) -> None:
        """Move a checkpoint into ``place``, which is ``ABANDONED`` or ``SUPERSEDED``."""
        parent = Path(place, "-".join((f"{self.number:06d}", *path.parent.parts)))
        try:
            _create_shared(self.folder / place)
            (self.folder / parent).mkdir(exist_ok=True)
            files.sync(self.folder / place, self.folder)
            self.move(path, target := parent / path.name)
        except PermissionError:  # A folder that this user cannot change can only get a new name where it is.
            self.move(path, target := path.with_name(f"{place}-{self.number:06d}-{path.name}"))
        logger.warning("%s has left the training's history, and is now %s", self.folder / path, self.folder / target)

    def record(self, rollback: Rollback) -> None:
        files.create(self.fenced(name_rollback_record(rollback)), "Some copies drop empty files.\n")

    def has_open_rollback(self) -> bool:
        return any(rollback.phase is not Phase.DONE for rollback in read_rollbacks(self.folder))

    def finish_rollbacks(self) -> None:
        """Move abandoned checkpoints to where no other program finds them."""
        for rollback in [each for each in read_rollbacks(self.folder) if each.phase is not Phase.DONE]:
            checkpoints = scan(self.folder)
            if rollback.is_in_force(checkpoints):
                files.sync(*(self.folder / each.path for each in checkpoints if each.start == rollback.start))
                for checkpoint in filter(rollback.abandons, checkpoints):
                    self._abandon(checkpoint, SUPERSEDED if rollback.is_inferred else ABANDONED)
                self.record(replace(rollback, phase=Phase.DONE))
            elif rollback.start >= self.number:  # Its start may still complete a checkpoint.
                continue
            self.fenced(name_rollback_record(rollback)).unlink()
            files.sync(self.folder / RECORDS)

    def _abandon(self, checkpoint: Checkpoint, place: str) -> None:
        try:
            if checkpoint.is_users_copy and checkpoint.start != PUBLISHED:
                return
            if checkpoint.is_alias and marks.is_whole(self.folder / Path(checkpoint.path).name):
                self.delete(checkpoint)
            else:
                self.set_aside(Path(checkpoint.path), place)
        except OSError as error:
            if checkpoint.start == PUBLISHED:  # The rollback's record keeps only the others out of the history.
                raise
            logger.warning("%s is abandoned, but stays where it is: %s", self.folder / checkpoint.path, error)


def _take_number(folder: Path) -> int:
    """Reserve the next number. Round numbers and ports would not do, because they repeat in a new launch."""
    folder.mkdir(parents=True, exist_ok=True)
    _create_shared(records := folder / RECORDS)
    if records.is_symlink() or not os.access(records, os.W_OK, effective_ids=True):
        _replace_records(records)
    # A partial copy may have other records of a start whose number it lacks.
    mentioned = [int(found[1]) for name in files.list_names(records) if (found := _MENTIONED_START.match(name))]
    number = max([read_last_number(folder), *mentioned])
    while True:
        number += 1
        with suppress(FileExistsError):
            (folder / start_name(number)).mkdir()
            (record := records / f"number-{number:06d}").touch(exist_ok=False)  # A bucket stores no empty folder.
            with suppress(OSError):
                record.write_text("Rank 0 of this start removes the record of each save that becomes complete.\n")
            (records / f"owner-{number:06d}").mkdir()
            return number


def _create_shared(folder: Path) -> None:
    """Create a folder that everyone can change who could also replace it.

    A parent with the sticky bit protects each user's files from the others, so nothing is shared there.
    """
    if not folder.is_symlink():
        folder.mkdir(exist_ok=True)
        with suppress(OSError):  # It may be another user's, or the file system may have no permissions.
            if not (parents_mode := folder.parent.stat().st_mode) & stat.S_ISVTX:
                folder.chmod(stat.S_IMODE(folder.stat().st_mode | parents_mode))


def _replace_records(records: Path) -> None:
    """Go on with a copy of records that belong to another user or to another folder."""
    earlier, copy = (records.with_name(f"{RECORDS}.{secrets.token_hex(4)}") for _ in range(2))
    _create_shared(copy)
    for name in files.list_names(records):
        if START.fullmatch(name):
            (copy / name).symlink_to(Path("..", earlier.name, name))
        elif (records / name).is_file():
            shutil.copyfile(records / name, copy / name)
    try:
        records.rename(earlier)
    except PermissionError as error:  # The folder has the sticky bit.
        shutil.rmtree(copy)
        advice = f"Ask that user for: chmod a+rwx {shlex.quote(str(records))}"
        raise PermissionError(error.errno, f"{records} is another user's. {advice}") from None
    copy.rename(records)


def _delete(folder: Path, checkpoint: Checkpoint) -> None:
    path = folder / checkpoint.path
    if checkpoint.status is Status.UNFINISHED:  # A stale worker could create it again, write the rest, and mark it.
        files.create(record := Record.DISCARDED.locate(folder, path))
        if marks.is_marked(path):  # Its workers were faster, and may have been told that it is saved.
            record.unlink()
            return
    marks.erase(path)
    Record.LINKED.locate(folder, path).unlink(missing_ok=True)
    if checkpoint.repetition or checkpoint.path.startswith(ABANDONED):
        files.remove_if_empty(path.parent)


def _move_remaining_files(source: Path, target: Path) -> None:
    """Finish a rename that has begun to fill ``target``. Overwrite nothing, and remove only what is there twice."""
    if not target.is_dir() or target.is_symlink():
        return
    for name in files.list_names(source):
        old, new = source / name, target / name
        if not os.path.lexists(new):
            old.rename(new)
        elif old.is_dir() and not old.is_symlink():
            _move_remaining_files(old, new)
        elif filecmp.cmp(old, new, shallow=False) and not old.parent.samefile(new.parent):
            old.unlink()
    files.sync(target)
    files.remove_if_empty(source)
