"""``rallypoint explore CONFIG --serve``: the server of a page on which a person steps through the model.

The server keeps no state, because each request names the whole path. It listens only on the loopback address, and
refuses requests from other sites. It ends on Ctrl-C, or after an hour without a request. The page is in ``pages/``.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

import click

from rallypoint.cli.protocols.registry import model_text, run_text
from rallypoint.cli.shared.spaces import CHOICES, Model
from rallypoint.live.model_walks.paths import MAX_STEPS, ModelPath, dumps, why_unplayable
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd.participant import MEMBER
from rallypoint.model.relation import paid, relation, slot_of
from rallypoint.model.walks import label
from rallypoint.spec.protocols import PROTOCOLS
from rallypoint.spec.sequence import STYLE, figure
from rallypoint.tla.tools import manifest

PAGES = Path(__file__).parents[1] / "pages"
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


class Walker(Model):
    """Describes the states of one configuration for the page."""

    def __init__(self, entry: manifest.Config, changes: Sequence[str]) -> None:
        """Raises UnusableError for a configuration that has no nodes."""
        super().__init__(manifest.changed(entry, changes))
        if self.protocol not in PROTOCOLS:
            raise UnusableError(f"{entry.name} has no nodes to follow", entry.module, "search it without --serve")
        self.changes = tuple(changes)
        self.system = relation(self.space)
        self._steps: Callable[[Any], dict[str, Any]] = lru_cache(4096)(self._steps_from)

    def _steps_from(self, state: Any) -> dict[str, Any]:
        """Return the possible steps by name. If several have the same name, all but the first get a number."""
        found: dict[str, Any] = {}
        times: Counter[str] = Counter()
        for step in self.system.steps(self.space, state):
            name = label(step)
            times[name] += 1
            found[name if times[name] == 1 else f"{name} ({times[name]})"] = step
        return found

    def look(self, path: Sequence[str]) -> dict[str, Any]:
        """Describe the state at the end of a path. Raises ValueError if the model cannot take that path."""
        if len(path) > MAX_STEPS:
            raise ValueError(f"a path has at most {MAX_STEPS} steps")
        run: list[Any] = []
        state = self.system.initial(self.space)
        for name in path:
            step = self._steps(state).get(name)
            if step is None:
                raise ValueError(f"step {len(run) + 1}, {name!r}, cannot be taken")
            run.append(step)
            state = step.state
        return {
            "name": self.config.name,
            "about": self.config.about,
            "path": path,
            "text": dumps(ModelPath(self.config.name, self.changes, path)),
            "left out": why_unplayable(self.space, path),
            "workers": [self._worker(worker) for worker in state.workers],
            "steps": [self._step(state, name, step) for name, step in self._steps(state).items()],
            "document": model_text(self.protocol).state_text(self.space.rules, state),
            "keys": run_text(self.protocol).keys(state),
            "invariants": self._check_invariants(run),
            "drawing": figure("The path so far", self.events(run)) if run else "",
        }

    def _step(self, state: Any, name: str, step: Any) -> dict[str, Any]:
        cost = paid(state.left, step.state.left)
        after = None if step.slot is None else step.state.workers[step.slot]
        (row,) = self.rows([step])
        return {
            "label": name,
            "action": step.action,
            "worker": step.slot,
            "asks": row["request"],
            "gets": row["reply"],
            "then": "" if after is None else self._describe_state(after),
            "kind": "step" if cost is None else "choice" if cost in CHOICES else "fault",
            "left": None if cost is None else getattr(state.left, cost),
        }

    def _check_invariants(self, run: Sequence[Any]) -> list[dict[str, Any]]:
        """Say for each invariant whether it holds after the run, and which step has violated it first."""
        states = [self.system.initial(self.space), *(step.state for step in run)]
        found = []
        for name, check in self.protocol.properties.INVARIANTS.items():
            broken = [number for number, state in enumerate(states) if not check(self.space, state)]
            now = bool(broken) and broken[-1] == len(run)
            says = " ".join((check.__doc__ or "").split())
            found.append({"name": name, "says": says, "first": broken[0] if broken else None, "holds": not now})
        return found

    def _worker(self, worker: Any) -> dict[str, Any]:
        whose = self.whose(slot_of(worker))
        return {"id": worker.id, "reason": self._describe_state(worker), "whose": whose, "member": worker.pc == MEMBER}

    def _describe_state(self, worker: Any) -> str:
        """Describe a node's state in the model's own words."""
        reason: str = self.system.reason(self.space, worker)
        if worker.pc == MEMBER:
            return f"{reason} of version {worker.version}: rank {worker.rank} of {worker.world}"
        return reason.replace("_", " ")


# --- the server -------------------------------------------------------------------------------------------------------


class Server(ThreadingHTTPServer):
    """Serves on a free loopback port. ``asked`` is the time of the last request, on the monotonic clock."""

    timeout = 1.0

    def __init__(self, walker: Walker) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.walker = walker
        self.asked = time.monotonic()
        self._free = threading.BoundedSemaphore(CONNECTIONS)
        style = "".join((PAGES / name).read_text(encoding="utf-8") for name in ("base.css", "explore.css"))
        self.files: Mapping[str, tuple[str, str]] = {
            "/": ("text/html", (PAGES / "explore.html").read_text(encoding="utf-8")),
            "/explore.js": ("text/javascript", (PAGES / "explore.js").read_text(encoding="utf-8")),
            "/style.css": ("text/css", style),
            "/drawing.css": ("text/css", STYLE),
        }

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.server_port}"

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
        place, _, query = self.path.partition("?")
        if not self._is_from_own_page():
            self._respond(HTTPStatus.FORBIDDEN, "text/plain", "only for the page on this machine")
        elif place == "/state":
            self._state(parse_qs(query).get("path", ["[]"])[0])
        elif place in self.server.files:
            self._respond(HTTPStatus.OK, *self.server.files[place])
        else:
            self._respond(HTTPStatus.NOT_FOUND, "text/plain", "no such page")

    def _is_from_own_page(self) -> bool:
        """Return False for a request of another site's page, even if its name resolves to us (DNS rebinding)."""
        ours = self.server.address
        return (
            self.headers.get("Host") == ours
            and self.headers.get("Origin") in (None, f"http://{ours}")
            and self.headers.get("Sec-Fetch-Site") in (None, "none", "same-origin")
        )

    def _state(self, text: str) -> None:
        try:
            path = json.loads(text)
            if not isinstance(path, list) or not all(isinstance(name, str) for name in path):
                raise ValueError("a path is a list of names")
            found = self.server.walker.look(path)
        except (ValueError, RecursionError) as error:
            self._respond(HTTPStatus.BAD_REQUEST, "text/plain", str(error))
        else:
            self._respond(HTTPStatus.OK, "application/json", json.dumps(found))

    def _respond(self, status: HTTPStatus, kind: str, text: str) -> None:
        data = text.encode()
        self.send_response(status)
        about = {"Content-Type": f"{kind}; charset=utf-8", "Content-Length": str(len(data))}
        for name, value in {**HEADERS, **about}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing, so that the terminal shows only the address."""


def serve(entry: manifest.Config, changes: Sequence[str]) -> int:
    """Serve until Ctrl-C, or until there has been no request for ``IDLE`` seconds."""
    with Server(Walker(entry, changes)) as server:
        try:
            click.echo(f"http://{server.address}/ walks through {entry.name}; Ctrl-C ends it")
            while time.monotonic() - server.asked < IDLE:
                server.handle_request()
        except KeyboardInterrupt:
            return 0
    click.echo("exiting after an hour without a request")
    return 0
