"""Certificates and passwords whose files are replaced while a job runs.

A replacement is not one step. A file may be missing or half written for a moment, a certificate may come before its
key, and etcd learns a new password earlier or later than its file does. None of this may fail a client that has worked.
"""

from __future__ import annotations

import codecs
import hashlib
import re
import socket
import ssl
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from rallypoint.impl.core.owner import get_logger
from rallypoint.model.errors import UnusableError

logger = get_logger(__name__)

_Result = TypeVar("_Result")


class PasswordRefusedError(UnusableError):
    """The server does not know this user with this password, and has not carried out the request."""


class Certificates:
    """Starts each TLS connection with what the files hold at that moment, or else with their last usable content.

    Open connections are left alone, because TLS checks certificates only at the start.
    ``load`` makes a context of the files at ``paths``, or raises UnusableError. So does the constructor.
    """

    def __init__(self, paths: Iterable[str], load: Callable[[], ssl.SSLContext]) -> None:
        self._paths = [Path(path) for path in paths]
        self._load = load
        self._loaded = self._digests(), load()
        self._has_warned = False

    def wrap_socket(self, sock: socket.socket, *, server_hostname: str) -> ssl.SSLSocket:
        return self._context().wrap_socket(sock, server_hostname=server_hostname)

    def _context(self) -> ssl.SSLContext:
        # The digests are taken first, so that a change during the loading is seen the next time.
        digests = self._digests()
        if digests != self._loaded[0]:
            try:
                self._loaded = digests, self._load()
            except UnusableError as error:
                if not self._has_warned:
                    logger.warning("going on with the previous certificates until the new ones are usable: %s", error)
                self._has_warned = True
                return self._loaded[1]
        self._has_warned = False
        return self._loaded[1]

    def _digests(self) -> list[bytes] | None:
        """The content counts, because a file can be replaced by one of the same size and time."""
        try:
            return [hashlib.sha256(path.read_bytes()).digest() for path in self._paths if path.is_file()]
        except OSError:
            return None


class Password:
    """The password that the server accepts. Its file is read again whenever the server refuses it.

    Only the server can tell a new password from a half-written one, or from one that is not valid yet.
    """

    def __init__(self, password: str | None, path: str | None) -> None:
        self._password = password or ""
        self.path = None if path is None else Path(path).absolute()

    def use(self, attempt: Callable[[str], _Result]) -> _Result:
        """Call ``attempt`` with the password. If it raises PasswordRefusedError, call it with a new one, if any."""
        password = self._password
        try:
            return attempt(password)
        except PasswordRefusedError:
            renewed = self._read()
            if renewed is None or renewed == password:
                raise
        result = attempt(renewed)
        self._password = renewed
        return result

    def _read(self) -> str | None:
        with suppress(OSError, ValueError):
            if self.path is not None and self.path.is_file():  # Reading a pipe again would block.
                return read_password(self.path)
        return None


def read_password(path: str | Path) -> str:
    """Return the only line of the file. Raises ValueError, which shows nothing of the content."""
    try:
        content = Path(path).read_bytes()
    except (OSError, ValueError) as error:
        raise ValueError(f"password_file={path}: cannot be read ({error})") from error
    marked = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))  # as PowerShell writes
    try:
        lines = re.split("\r?\n|\r", content.decode("utf-16" if marked else "utf-8-sig"))
    except UnicodeDecodeError:  # whose text shows a part
        raise ValueError(f"password_file={path}: cannot be read (it is not in UTF-8)") from None
    passwords = [line for line in lines if line.strip()]  # with the blanks at its ends, which may belong to it
    if len(passwords) != 1:
        found = f"{len(passwords)} lines, where only the password may stand" if passwords else "this file is empty"
        raise ValueError(f"password_file={path}: {found}")
    return passwords[0]
