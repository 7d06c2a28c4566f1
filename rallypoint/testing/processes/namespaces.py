"""Linux namespaces that give a process a network with nothing but loopback, and process ids of its own."""

from __future__ import annotations

import ctypes
import fcntl
import os
import platform
import signal
import socket
import struct
from collections.abc import Callable
from pathlib import Path

from rallypoint.model.errors import UnusableError
from rallypoint.testing.processes.tree import end_with_parent

NEW_USER, NEW_PIDS, NEW_NET, NEW_MOUNTS = 0x10000000, 0x20000000, 0x40000000, 0x20000  # flags of unshare(2)
ALL_PRIVATE, NO_PROGRAMS = 0x44000, 0xE  # MS_REC | MS_PRIVATE, and MS_NOSUID | MS_NODEV | MS_NOEXEC of mount(2)
GET_FLAGS, SET_FLAGS, UP = 0x8913, 0x8914, 1  # SIOCGIFFLAGS, SIOCSIFFLAGS and IFF_UP of netdevice(7)


class NoNetworkError(UnusableError):
    """This system allows no network namespace, so whatever needs one is not checked."""


def enter_namespaces(clean_up: Callable[[], object]) -> None:
    """Return in a fork that is process 1 of new namespaces. When it ends, the kernel kills all others in there.

    The calling process never returns. It kills the fork on SIGTERM, waits for it, calls ``clean_up`` and exits.
    """
    if platform.system() != "Linux":
        raise NoNetworkError("no network of its own", platform.system(), "run this on Linux")
    libc = ctypes.CDLL(None, use_errno=True)
    user, group = os.geteuid(), os.getegid()
    if libc.unshare(NEW_NET | NEW_PIDS | (NEW_USER if user else 0)):
        reason = f"unshare: {os.strerror(ctypes.get_errno())}"
        raise NoNetworkError("no network of its own", reason, "run this as root, or allow user namespaces")
    if user:
        for name, text in ("setgroups", "deny"), ("uid_map", f"0 {user} 1"), ("gid_map", f"0 {group} 1"):
            Path("/proc/self", name).write_text(text)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # It may come before its handler is there.
    if pid := os.fork():
        signal.signal(signal.SIGTERM, lambda *_: os.kill(pid, signal.SIGKILL))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
        _, status = os.waitpid(pid, 0)
        signal.signal(signal.SIGTERM, lambda *_: None)
        clean_up()
        os._exit(1 if status else 0)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    end_with_parent()
    if not libc.unshare(NEW_MOUNTS) and not libc.mount(None, b"/", None, ALL_PRIVATE, None):
        libc.mount(b"proc", b"/proc", b"proc", NO_PROGRAMS, None)  # Now /proc shows the new process ids.
    _bring_loopback_up()


def _bring_loopback_up() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        _, flags = struct.unpack("16sh14x", fcntl.ioctl(any_socket, GET_FLAGS, struct.pack("16sh14x", b"lo", 0)))
        fcntl.ioctl(any_socket, SET_FLAGS, struct.pack("16sh14x", b"lo", flags | UP))
