"""``rallypoint explore CONFIG --serve``: the server of a page on which a person steps through the model.

The server keeps no state, because each request names the configuration and the whole path. It listens only on the
loopback address. Other sites may link to the page, but can ask for nothing else. It ends on Ctrl-C, or after an hour
without a request. The page is in ``pages/``, ``walker.py`` describes the runs, and ``guide.py`` finds some.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, TypeAlias
from urllib.parse import parse_qs, urlencode

import click

from rallypoint.cli.explore import guide
from rallypoint.cli.explore.walker import Walker
from rallypoint.model.errors import UnusableError
from rallypoint.spec.sequence import STYLE
from rallypoint.tla.tools import manifest

PAGES = Path(__file__).parents[1] / "pages"
PORT = 29380  # It is the same at each start, so that links keep working.
IDLE = 3600.0  # The server ends after so many seconds without a request.
ATTEMPT = 10.0  # The timeout of one connection, in seconds.
CONNECTIONS = 16  # The most connections at a time. A browser opens 6.
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}

View: TypeAlias = Callable[[Walker, Sequence[str]], dict[str, Any]]
_VIEWS: Mapping[str, View] = {
    "/state": Walker.look,
    "/violation": guide.show_violation,
    "/ours": guide.show_ours,
}


@lru_cache(8)
def _walker(name: str, *changes: str) -> Walker:
    (entry,) = manifest.select(manifest.load_manifest(), [name])
    return Walker(entry, changes)


class Server(ThreadingHTTPServer):
    """Serves on this loopback port, or on a free one if it is taken. ``start`` is the address of the first page.

    ``asked`` is the time of the last request, on the monotonic clock.
    """

    timeout = 1.0

    def __init__(self, name: str, changes: Sequence[str] = (), port: int = 0) -> None:
        """Raises UnusableError if the page cannot show this configuration."""
        _walker(name, *changes)
        super().__init__(("127.0.0.1", port), _Handler)
        query = urlencode({"model": name, "set": changes}, doseq=True, safe="=")
        self.start = f"http://127.0.0.1:{self.server_port}/?{query}"
        self.asked = time.monotonic()
        self._free = threading.BoundedSemaphore(CONNECTIONS)
        style = "".join((PAGES / name).read_text(encoding="utf-8") for name in ("base.css", "explore.css"))
        self.files: Mapping[str, tuple[str, str]] = {
            "/": ("text/html", (PAGES / "explore.html").read_text(encoding="utf-8")),
            "/explore.js": ("text/javascript", (PAGES / "explore.js").read_text(encoding="utf-8")),
            "/style.css": ("text/css", style),
            "/drawing.css": ("text/css", STYLE),
            "/configurations": ("application/json", json.dumps(guide.list_configurations())),
        }

    def server_bind(self) -> None:
        try:
            super().server_bind()
        except OSError:
            self.server_address = ("127.0.0.1", 0)
            super().server_bind()

    def process_request(self, request: Any, client_address: Any) -> None:
        """Refuse a connection if ``CONNECTIONS`` are open already."""
        if self._free.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore a browser that has closed its connection."""
        if not isinstance(sys.exc_info()[1], OSError):
            super().handle_error(request, client_address)


class _Handler(BaseHTTPRequestHandler):
    server: Server
    timeout = ATTEMPT
    server_version, sys_version = "rallypoint", ""

    def do_GET(self) -> None:
        self.server.asked = time.monotonic()
        place, _, text = self.path.partition("?")
        query = parse_qs(text)
        if not self._is_allowed(place):
            self._respond(HTTPStatus.FORBIDDEN, "text/plain", "only for the page on this machine")
        elif place == "/" and "model" not in query:
            self._respond(HTTPStatus.FOUND, "text/plain", "", Location=self.server.start)
        elif place in _VIEWS:
            self._show(_VIEWS[place], query)
        elif place in self.server.files:
            self._respond(HTTPStatus.OK, *self.server.files[place])
        else:
            self._respond(HTTPStatus.NOT_FOUND, "text/plain", "no such page")

    def _is_allowed(self, place: str) -> bool:
        """Refuse another site's name that resolves to us (DNS rebinding), and another site's request for data."""
        host = self.headers.get("Host")
        is_from_own_page = self.headers.get("Sec-Fetch-Site") in (None, "none", "same-origin")
        return (
            host in (f"127.0.0.1:{self.server.server_port}", f"localhost:{self.server.server_port}")
            and self.headers.get("Origin") in (None, f"http://{host}")
            and (is_from_own_page or place == "/")
        )

    def _show(self, view: View, query: Mapping[str, Sequence[str]]) -> None:
        try:
            path = json.loads(query.get("path", ["[]"])[0])
            if not isinstance(path, list) or not all(isinstance(name, str) for name in path):
                raise ValueError("a path is a list of names")
            found = view(_walker(query.get("model", [""])[0], *query.get("set", ())), path)
        except (ValueError, RecursionError, UnusableError) as error:
            self._respond(HTTPStatus.BAD_REQUEST, "text/plain", str(error))
        else:
            self._respond(HTTPStatus.OK, "application/json", json.dumps(found))

    def _respond(self, status: HTTPStatus, kind: str, text: str, **headers: str) -> None:
        data = text.encode()
        self.send_response(status)
        about = {"Content-Type": f"{kind}; charset=utf-8", "Content-Length": str(len(data))}
        for name, value in {**HEADERS, **about, **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing, so that the terminal shows only the address."""


def serve(entry: manifest.Config, changes: Sequence[str]) -> int:
    """Serve until Ctrl-C, or until there has been no request for ``IDLE`` seconds."""
    with Server(entry.name, changes, PORT) as server:
        try:
            click.echo(f"{server.start} walks through {entry.name}; Ctrl-C ends it")
            while time.monotonic() - server.asked < IDLE:
                server.handle_request()
        except KeyboardInterrupt:
            return 0
    click.echo("exiting after an hour without a request")
    return 0
