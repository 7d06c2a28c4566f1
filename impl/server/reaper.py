"""Keeps one program, what it starts, and one directory no longer than the process that asked for them. Run as a script.

It imports only a little of the standard library, because ``python -I -S`` must start it within milliseconds.

Why a process of its own: an exit handler does not run when its process is killed, and Linux' parent-death signal
follows the *thread* that started the child. This process is the parent of the program. It ends it when told, when the
creator's end of the pipe closes, or when the creator is gone although a fork of it still holds the pipe.

Arguments: CREATOR-PID PATIENCE DIRECTORY OUTPUT COMMAND...
  PATIENCE   seconds between SIGTERM and SIGKILL; 0: SIGKILL at once
  DIRECTORY  made before the start and removed after the end; "" for none
  OUTPUT     "tail": keep the end of what the program prints and report it; "inherit": it prints where we print
Standard input, one byte each: K kill the program; R end and leave the directory; Q (or end of file) end and remove it.
Standard output, one JSON object a line: {"pid": 1} on the start, {"code": 0, "tail": "..."} on the end of the program.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import select
import shutil
import signal
import subprocess
import sys

OUTPUT_TAIL_BYTES = 16_000  # bytes; less than a pipe holds, so that reporting it never blocks
CREATOR_POLL_INTERVAL_MS = 500  # ms between two looks at whether the creator still lives
PR_SET_PDEATHSIG = 1


def _report(**fields: object) -> None:
    with contextlib.suppress(OSError):
        os.write(1, json.dumps(fields).encode() + b"\n")


def _prepare() -> None:
    """In the child, before exec: a process group of its own, and an end with its parent: this process has one thread,
    so its end is the end of the thread."""
    os.setpgid(0, 0)
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


class Program:
    """The program that is looked after, and the end of its output."""

    def __init__(self, command: list[str], *, keep_tail: bool) -> None:
        self.process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE if keep_tail else 2,
            stderr=subprocess.STDOUT,
            preexec_fn=_prepare,  # noqa: PLW1509  (this process has one thread)
        )
        self.pipes = [self.process.stdout.fileno()] if self.process.stdout else []
        self.tail = b""
        self.reported = False

    def look(self) -> None:
        """Take what it has printed, as an unread pipe would stop it, and report its end once."""
        ended = self.process.poll() is not None
        for pipe in select.select(self.pipes, [], [], 0)[0]:
            data = os.read(pipe, 65536)
            self.tail = (self.tail + data)[-OUTPUT_TAIL_BYTES:]
            if not data:
                self.pipes.remove(pipe)
        if ended and not self.reported:
            self.reported = True
            _report(code=self.process.returncode, tail=self.tail.decode(errors="replace"))

    def end(self, patience: float) -> None:
        """SIGTERM (a stopped program is woken up for it), then SIGKILL."""
        if patience > 0:
            self.process.terminate()
            self.process.send_signal(signal.SIGCONT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(patience)
        self.process.kill()
        self.process.wait()
        with contextlib.suppress(ProcessLookupError):  # what it started, and left
            os.killpg(self.process.pid, signal.SIGKILL)
        self.look()


def _wake_on_signals() -> int:
    """A descriptor that becomes readable when the program ends (or when somebody asks us to)."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    signal.set_wakeup_fd(writing)
    for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda *_: None)
    return reading


def _supervise(program: Program, creator: int, wake: int) -> bool:
    """Until told to end. True: the directory stays."""
    while os.getppid() == creator:
        readable = select.select([0, wake, *program.pipes], [], [], CREATOR_POLL_INTERVAL_MS / 1000)[0]
        if wake in readable and set(os.read(wake, 64)) - {signal.SIGCHLD}:
            return False
        program.look()
        if 0 in readable:
            order = os.read(0, 1)
            if order != b"K":
                return order == b"R"
            program.end(0)
    return False


def main(arguments: list[str]) -> int:
    creator, patience, directory, output = int(arguments[0]), float(arguments[1]), arguments[2], arguments[3]
    wake = _wake_on_signals()
    stays = False
    try:
        try:
            if directory and not os.path.isdir(directory):
                os.mkdir(directory, 0o700)  # Its parent may just have been removed by another reaper, for good.
            program = Program(arguments[4:], keep_tail=output == "tail")
        except OSError as error:
            _report(code=None, tail=str(error))
            return 1
        _report(pid=program.process.pid)
        stays = _supervise(program, creator, wake)
        program.end(patience)
    finally:
        if directory and not stays:
            shutil.rmtree(directory, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
