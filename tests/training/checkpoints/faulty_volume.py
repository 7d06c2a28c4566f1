"""A real folder that can fill up or lose what was not synced, and processes that stop before any file operation."""

import errno
import os
import shutil
import stat
import sys
import threading
from pathlib import Path

CHANGES = {os.mkdir, os.rename, os.replace, os.unlink, os.rmdir, os.symlink, os.link, os.open, os.write, open}
TIMEOUT_S = 60


class Process(threading.Thread):
    """Runs a function, but only during ``advance``. One that is never advanced again was killed."""

    def __init__(self, function):
        super().__init__(daemon=True)
        self.function, self.error, self.has_ended = function, None, False
        self._operations, self._go, self._paused = 0, threading.Semaphore(0), threading.Semaphore(0)
        self.start()

    def run(self):
        self._go.acquire()
        if self._operations >= 0:
            sys.setprofile(self._count)
        try:
            self.function()
        except BaseException as error:
            self.error = error
        self.has_ended = True
        self._paused.release()

    def _count(self, _frame, event, function):
        if event == "c_call" and function in CHANGES:
            if self._operations == 0:
                self._paused.release()
                self._go.acquire()
            if self.function is None:
                raise SystemExit
            self._operations -= 1

    def advance(self, operations=-1):
        """Let it make this many file operations, or else all of them."""
        if not self.has_ended:
            self._operations = operations
            self._go.release()
            assert self._paused.acquire(timeout=TIMEOUT_S)

    def discard(self):
        """End the thread. Its handlers run, so the folder must be of no further interest."""
        self.function = None
        self.advance()


class Volume:
    """Replaces ``fsync`` and ``syncfs``. It stores renames and deletions at once, but not contents and new entries.

    Each ``Process`` runs on a machine of its own, so it cannot store what another one has written.
    """

    def __init__(self, root):
        self.root, self.capacity = root, None  # The capacity counts the files that are named part-*.
        self._sizes, self._entries, self._held = {}, set(), {}
        self._writers = {}

    def _identify(self, name, folder=None):
        """Return the number of a file, which is held open so that no other file gets that number."""
        inode = os.lstat(name, dir_fd=folder).st_ino
        if inode not in self._held:
            self._held[inode] = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=folder)
        return inode

    def _hold(self, descriptor):
        if (inode := os.fstat(descriptor).st_ino) not in self._held:
            self._held[inode] = os.dup(descriptor)
        return inode

    def fsync(self, descriptor):
        profile, status = sys.getprofile(), os.fstat(descriptor)
        sys.setprofile(None)
        if stat.S_ISDIR(status.st_mode):
            self._entries.update(self._identify(name, descriptor) for name in os.listdir(descriptor))
        elif self._writers.get(status.st_ino) in (None, threading.current_thread()):
            self._sizes[self._hold(descriptor)] = status.st_size
        sys.setprofile(profile)

    def syncfs(self, _descriptor):
        for inode, writer in self._writers.items():
            if writer is threading.current_thread():
                self._sizes[inode] = os.fstat(self._held[inode]).st_size
        return True

    def rename_file_by_file(self, source, target, rename=os.rename):
        """Rename as a mounted bucket does."""
        if not os.path.isdir(source) or os.path.islink(source):
            return rename(source, target)
        os.mkdir(target)
        self._entries.add(self._identify(target))
        for name in sorted(os.listdir(source)):
            self.rename_file_by_file(os.path.join(source, name), os.path.join(target, name))
        return os.rmdir(source)

    def _walk(self):
        return [
            Path(top, name) for top, folders, files in os.walk(self.root, topdown=False) for name in files + folders
        ]

    def sync_all(self):
        for path in self._walk():
            self._entries.add(inode := self._identify(path))
            self._sizes[inode] = path.lstat().st_size

    def lose_power(self, loses_entry):
        """Cut each file to its synced size, and remove the unsynced entries that ``loses_entry`` chooses."""
        for path in self._walk():
            status = path.lstat()
            if status.st_ino not in self._entries and loses_entry(path.name):
                (shutil.rmtree if stat.S_ISDIR(status.st_mode) else os.unlink)(path)
            elif stat.S_ISREG(status.st_mode):
                os.truncate(path, min(status.st_size, self._sizes.get(status.st_ino, 0)))
        self.sync_all()

    def list_parts(self):
        parts = [path for path in self._walk() if path.name.startswith("part-") and not path.is_symlink()]
        return list({path.stat().st_ino: path for path in parts}.values())

    def write(self, file, text):
        """Write as frameworks do, which create the folder again if it is missing."""
        if self.capacity is not None and len(self.list_parts()) >= self.capacity:
            raise OSError(errno.ENOSPC, "No space left on device")
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("wb") as stream:
            self._writers[self._hold(stream.fileno())] = threading.current_thread()
            os.write(stream.fileno(), text.encode())

    def close(self):
        for descriptor in self._held.values():
            os.close(descriptor)
