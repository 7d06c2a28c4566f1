"""The shared state of a rendezvous as one compare-and-set register in etcd: drop-in for torch's module of this name.

The state machine in ``model/register`` chooses each request and the result of each call. This module performs them.

After a lost message, ``set_state`` looks for its write in the current state, and then in etcd's history. That history
is gone if etcd has had 1,000 events since the token's state was replaced, or since a call without a token began. The
call then raises an error. The header of ``tla/Register.tla`` lists all rare exceptions to ``tla/AtomicRegister.tla``.

On the wire as upstream: ``PREFIX/RUN-ID`` holds the base64 of the state, with a TTL; the token is its modifiedIndex.
A write is known by its mark, which is 16 random characters after the base64. They are outside its alphabet, so
upstream's backend skips them.

Upstream's state is a pickle, and upstream's handler loads whatever it finds: who can write this key runs code in every
agent, defect D-L. Give the key to nobody else: etcd users, a network of its own. Agents of
``--rdzv-backend=rallypoint-etcd-v2`` load only what ``dynamic/safe_pickle.py`` has checked.
"""

from __future__ import annotations

import math
import operator
import re
import secrets
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, SupportsIndex, TypeGuard

from torch.distributed.elastic.rendezvous.api import (
    RendezvousConnectionError,
    RendezvousParameters,
    RendezvousStateError,
)
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import RendezvousBackend

from rallypoint.impl.core.retry import OutOfTimeError
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.store.exactly_once import IF_ABSENT, key_history, replacing_event, retry_until_answered
from rallypoint.impl.store.retries import HistoryLostError, retry_with_backoff
from rallypoint.impl.store.v2 import KeyValue
from rallypoint.impl.store.v2_format import MARK_LENGTH, MARKS
from rallypoint.impl.transport.etcd_access import access_of
from rallypoint.impl.transport.etcd_endpoints import ATTEMPT_TIMEOUT, EtcdUnavailable
from rallypoint.impl.transport.etcd_http import READ_TIMEOUT, Answer, EtcdHttp, Refusal
from rallypoint.impl.transport.etcd_keys import checked_key, joined_key, key_segment
from rallypoint.impl.transport.pytorch_errors import also, pytorch_errors
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd.store import (
    ALREADY_EXISTS,
    COMPARE_FAILED,
    NOT_A_FILE,
    NOT_FOUND,
    CasIndex,
    Create,
    Done,
    Failed,
    Get,
)
from rallypoint.model.register import operation as register
from rallypoint.model.register.operation import ABSENT, FOUND, IDLE, WRITTEN, Client, Find, FindConfirmation

if TYPE_CHECKING:
    import etcd

STATE_PREFIX = "/torch/elastic/rendezvous"
STORE_PREFIX = "/torch/elastic/store"
LONGEST = 10**9  # seconds, for read_timeout and ttl
EMPTY = "===="  # base64 of an empty state, other than an empty value, which nobody writes on purpose (defect B-D)
MAX_TEXT_BYTES = 10 * 2**20 - 100  # etcd reads at most 10 MiB of a form, which also has the mark and the other fields.

CHANGED = frozenset({NOT_FOUND, COMPARE_FAILED, ALREADY_EXISTS, NOT_A_FILE})
_NOT_FOUND = Refusal(NOT_FOUND, "", 0)

Current = tuple[bytes, int]


class EtcdRendezvousBackend(RendezvousBackend):
    """Keeps the state of one run of PyTorch's dynamic handler in etcd.

    Every call ends within the client's read timeout, and survives a shorter outage.

    Args:
        client: An ``etcd.Client``, whose settings are taken, or an ``EtcdHttp``.
        run_id: Any text. The characters ``/?#%`` are escaped, so that each id has its own key (defects B-E, B-G).
        key_prefix: The folder of that key.
        ttl: The seconds for which the state is kept after its last write. None means the default of the option ``ttl``.

    Raises:
        ValueError: ``run_id`` is empty, has no UTF-8 form, or is too long for a key.
    """

    _DEFAULT_TTL = 7200

    @pytorch_errors()
    def __init__(
        self,
        client: etcd.Client | EtcdHttp,
        run_id: str,
        key_prefix: str | None = None,
        ttl: int | None = None,
    ) -> None:
        if not run_id:
            raise ValueError("The run id must be a non-empty string.")
        self._http = client if isinstance(client, EtcdHttp) else EtcdHttp.of_client(client)
        self._timeout = self._http.read_timeout
        self._key = checked_key(joined_key(key_prefix or "", key_segment(run_id)))
        self._ttl = ttl if ttl and ttl > 0 else self._DEFAULT_TTL
        self.before_creation: Callable[[int, float], None] | None = None
        self.marks_writes = True
        """A caller to which it does not matter who has written equal bytes can do without marks and confirmations."""

    @property
    def name(self) -> str:
        """The name of the backend, which is "etcd-v2"."""
        return "etcd-v2"

    def check_access(self, deadline: float = math.inf) -> None:
        """Raise EtcdUnavailable or UnusableError unless etcd lets this client read the state. Learn its members."""
        self._http.check(self._key, min(deadline, self._deadline()))
        self._http.learn_members()

    def limit_timeout(self, seconds: float) -> None:
        """Let no later call take longer than this, unless etcd has lately been slow."""
        self._timeout = min(seconds, self._timeout)

    def get_state(self) -> Current | None:
        """Read the state. If another backend is just creating it, this completes the creation with a write.

        Returns:
            The state and its token, or None if there is no state.

        Raises:
            RendezvousConnectionError: etcd cannot be reached or used.
            RendezvousStateError: The stored state is corrupt.
        """
        with _rendezvous_errors():
            return self._returned_state(*self._run(register.start_get(Client())))

    @pytorch_errors()
    def set_state(self, state: bytes, token: Any = None) -> tuple[bytes, int, bool] | None:
        """Write the state, unless another client has changed it.

        If the reply is lost, the backend finds out whether its write has taken effect (defect B-A), also if
        another client writes equal bytes. A call that raises an error may still take effect. A call with a token never
        creates a state.

        Args:
            state: The new state.
            token: The token of the state to replace, or None to create the first state.

        Returns:
            The current state, its token, and whether this call has written it. None if a token was given, but there is
            no state.

        Raises:
            RendezvousConnectionError: etcd cannot be reached or used.
            RendezvousStateError: The stored state is corrupt, or the new one has more than about 7.5 MB.
        """
        text = _encoded(state)
        if (size := len(text) + 2 * text.count("+")) > MAX_TEXT_BYTES:  # A form has "%2B" for each "+".
            raise _refusal(
                f"The state of {len(state)} bytes is too large for etcd: it has {size} bytes when it is encoded, and "
                f"the limit is {MAX_TEXT_BYTES}, which is about 7.5 MB of state."
            )
        mark = "".join(MARKS[int(digit, 16)] for digit in secrets.token_hex(MARK_LENGTH // 2)) * self.marks_writes
        client = register.start_set(register.HARDENED, Client(), text, _parse_token(token), mark)
        with _rendezvous_errors():
            client, reply = self._run(client)
        if client.result in (WRITTEN, FOUND):
            assert client.token is not None
            return state, client.token, True
        current = self._returned_state(client, reply)
        return None if current is None else (*current, False)

    def _run(self, client: Client) -> tuple[Client, Answer | Refusal]:
        """Perform the client's requests until its call has ended. Return the client, and the reply to its last read."""
        deadline, absent_at = self._deadline(), 0
        read: Answer | Refusal = _NOT_FOUND

        def attempt(unsure: bool) -> None:
            nonlocal client, absent_at, read
            if unsure:  # Only a write can have failed, because reads and searches repeat their own requests.
                client = register.lost(register.HARDENED, client)
            while client.pc != IDLE:
                match request := register.want(client):
                    case Get():
                        reply = read = self._read(deadline)
                    case Find():
                        reply = self._find_until_answered(request, absent_at, deadline)
                    case FindConfirmation():
                        reply = self._find_confirmation(request, deadline)
                    case _:  # A helper keeps the creator's TTL.
                        ttl = read.node.ttl if client.seen and isinstance(read, Answer) else None
                        reply = self._write(request, ttl or self._ttl, deadline)
                client = register.step(register.HARDENED, client, _for_model(reply))
                if isinstance(request, Get) and client.pc == "create":
                    absent_at = absent_at or read.index
                    if self.before_creation is not None:
                        self.before_creation(read.index, deadline)

        retry_with_backoff(attempt, deadline, writes=client.value is not None)
        return client, read

    def _read(self, deadline: float) -> Answer | Refusal:
        return retry_until_answered(self._http, "GET", self._key, {}, deadline).reply

    def _write(self, request: Create | CasIndex, ttl: int, deadline: float) -> Answer | Refusal:
        """Send a write once, and raise for the refusals that the model does not know."""
        condition = {"prevIndex": str(request.prev_index)} if isinstance(request, CasIndex) else IF_ABSENT
        reply = self._http.call("PUT", self._key, {"value": request.value, "ttl": str(ttl), **condition}, deadline)
        if isinstance(reply, Refusal) and reply.code not in CHANGED:
            raise _refusal(f"etcd refuses the key {self._key}: {reply.cause}")
        return reply

    def _find_until_answered(self, wanted: Find, absent_at: int, deadline: float) -> Answer | Refusal:
        return retry_with_backoff(lambda _: self._find(wanted, absent_at, deadline), deadline, writes=True)

    def _find(self, wanted: Find, absent_at: int, deadline: float) -> Answer | Refusal:
        """Look for a write in the current state, which needs no watch, and then in etcd's history."""
        found: Answer | Refusal | None = self._read(deadline)
        if not _holds(found, wanted.value):
            try:
                if wanted.over:
                    found = replacing_event(self._http, self._key, wanted.over, deadline)
                else:
                    events = key_history(self._http, self._key, absent_at, deadline)
                    found = next((event for event in events if _holds(event, wanted.value)), None)
            except HistoryLostError:
                found = self._read(deadline)  # A late request may have arrived since the first read.
                if not _holds(found, wanted.value):
                    raise
        if not _holds(found, wanted.value):
            return _NOT_FOUND
        # The index of a creation is wanted also if a helper has confirmed it.
        return found if wanted.over else replace(found, node=found.node._replace(modified=found.node.created))

    def _find_confirmation(self, wanted: FindConfirmation, deadline: float) -> Answer | Refusal:
        """Look for a creation's confirmation. The call has succeeded in any case, so it waits little for a watch."""
        texts = wanted.value + wanted.mark, wanted.value
        found: Answer | Refusal | None = self._read(deadline)
        if not _holds(found, texts[0]):
            end = min(deadline, time.monotonic() + self._http.attempt_timeout + self._http.slack)
            try:
                found = replacing_event(self._http, self._key, wanted.over, end)
            except (EtcdUnavailable, HistoryLostError, OutOfTimeError):
                found = self._read(deadline)
        return found if _holds(found, *texts) and found.node.created == wanted.over else _NOT_FOUND

    def _returned_state(self, client: Client, reply: Answer | Refusal) -> Current | None:
        """Return the state and the token of a call that has ended with this read."""
        if client.result == ABSENT:
            return None
        if isinstance(reply, Refusal) or reply.node.value is None:
            refusal = _refusal(f"The key {self._key} cannot hold a state: a directory is in its place.")
            raise also(refusal, AttributeError)
        assert client.token is not None
        return _decoded(reply.node.value), client.token

    def _deadline(self) -> float:
        return time.monotonic() + self._timeout + self._http.slack


@pytorch_errors()
def create_backend(params: RendezvousParameters) -> tuple[EtcdRendezvousBackend, EtcdStore]:
    """Create a backend and a store for PyTorch's dynamic handler, on the keys that PyTorch's own nodes use.

    It reads the options ``read_timeout``, ``ttl``, ``protocol``, ``ca_cert``, ``ssl_cert``, ``ssl_cert_key``,
    ``username``, ``password`` and ``password_file``, which docs/reference/options.md explains.

    Args:
        params: The endpoint, the run id and the options. The endpoint is HOST[:PORT], or several of them with commas.
            Its default is localhost:2379.

    Returns:
        The backend for the state of the rendezvous, and the store for its rounds.

    Raises:
        ValueError: An option is unusable.
        RendezvousConnectionError: etcd cannot be reached or used.
    """
    backend, store = open_backend(params)
    with _rendezvous_errors():
        try:
            backend.check_access()
        except EtcdUnavailable as error:  # in upstream's words
            message = "The connection to etcd has failed. See inner exception for details."
            raise RendezvousConnectionError(message) from error
    return backend, store


def open_backend(params: RendezvousParameters) -> tuple[EtcdRendezvousBackend, EtcdStore]:
    """Return what ``create_backend`` does, but make no request."""
    http, ttl = _open(params), params.get_as_int("ttl")
    if ttl is not None and not 0 < ttl <= LONGEST:
        raise ValueError(f"The ttl must be a positive integer, and at most {LONGEST} s.")
    backend = EtcdRendezvousBackend(http, params.run_id, STATE_PREFIX, ttl)
    store = EtcdStore(http, STORE_PREFIX)
    backend.before_creation = _old_key_remover(KeyValue(http, STORE_PREFIX), params.run_id)
    return backend, store


def _open(params: RendezvousParameters) -> EtcdHttp:
    timeout = params.get_as_int("read_timeout", int(READ_TIMEOUT))
    if timeout is None or timeout <= 0:
        raise ValueError("The read timeout must be a positive integer.")
    if timeout > LONGEST:
        raise also(ValueError(f"The read timeout must be at most {LONGEST} s."), OverflowError)
    protocol = str(params.get("protocol", "http")).strip().lower()
    if protocol not in {"http", "https"}:
        raise ValueError("The protocol must be HTTP or HTTPS.")
    access = access_of(params, protocol)
    with _rendezvous_errors():
        return EtcdHttp(access, attempt_timeout=min(ATTEMPT_TIMEOUT, timeout), read_timeout=timeout)


def _old_key_remover(space: KeyValue, run_id: str) -> Callable[[int, float], None]:
    """Return a function that removes the keys that PyTorch's handler has left in an earlier run of this id.

    It mends defect S-C, and is called while there is no state, so no round of this run is open. It removes only keys
    that are older than that moment, which nobody can still want.
    """
    of_this_run = re.compile(rb"torch\.rendezvous\." + re.escape(run_id.encode()) + rb"\.[0-9]+/")
    return partial(space.remove_older, lambda key: of_this_run.match(key) is not None)


def _parse_token(token: object) -> int | None:
    """Return a token as the model takes it: None, a modifiedIndex, or 0 for anything that cannot be one."""
    if token is None:
        return None
    if isinstance(token, SupportsIndex | str | bytes) and not isinstance(token, bool):
        with suppress(ValueError, TypeError):
            if 0 < (index := int(token) if isinstance(token, str | bytes) else operator.index(token)) < 1 << 63:
                return index
    return 0


def _holds(reply: Answer | Refusal | None, *texts: str) -> TypeGuard[Answer]:
    return isinstance(reply, Answer) and reply.node.value in texts


def _for_model(reply: Answer | Refusal) -> register.Answer:
    if isinstance(reply, Refusal):
        return register.Answer(Failed(reply.code), 0)
    node, text = reply.node, reply.node.value or ""
    return register.Answer(
        Done(node.value), node.modified, node.created == node.modified and without_mark(text) != text
    )


def _refusal(message: str) -> Exception:
    """Return the error for a request that etcd refuses. PyTorch's backend reports it as a failed connection."""
    return also(RendezvousStateError(message), RendezvousConnectionError)


def _encoded(state: bytes) -> str:
    return b64encode(state).decode() or EMPTY


def without_mark(text: str) -> str:
    """Return the base64 of a stored state."""
    return text[:-MARK_LENGTH] if len(text) > MARK_LENGTH and not text[-MARK_LENGTH:].strip(MARKS) else text


def _decoded(text: str) -> bytes:
    """Decode a stored state. Raise RendezvousStateError for a text that no backend can have written."""
    text = without_mark(text)
    if text == EMPTY:
        return b""
    try:
        state = b64decode(text)
    except ValueError as error:
        raise RendezvousStateError("The state object is corrupt. See inner exception for details.") from error
    if _encoded(state) != text:
        raise RendezvousStateError("The state object is corrupt: this is not how a state is written.")
    return state


@contextmanager
def _rendezvous_errors() -> Iterator[None]:
    """Turn the errors of etcd's client into RendezvousConnectionError. Programming errors pass unchanged."""
    try:
        yield
    except (UnusableError, EtcdUnavailable, OutOfTimeError, HistoryLostError) as error:
        raise RendezvousConnectionError(f"The connection to etcd has failed: {error}") from error
