"""Scenarios for ``EtcdRendezvousBackend``, which holds the state of torch's dynamic handler, and for its options."""

from __future__ import annotations

import base64
import sys
import types
from functools import partial
from typing import Any

from rallypoint.defects.record import Observation, of_etcd_v2
from rallypoint.defects.stage import PACKAGES, Attempt, Stage, parameters, tried
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.testing.proxies.proxy import FaultProxy, ProxyFault, is_any

STATE = "/torch/elastic/rendezvous"


def backend_of(stage: Stage, run_id: str = "job", endpoint: str = "") -> Any:
    return stage.side.module("etcd_rendezvous_backend").EtcdRendezvousBackend(
        stage.client(endpoint=endpoint), run_id, STATE
    )


@of_etcd_v2("B-B", "set_state with the token 0 creates the state", "a write with a token needs an existing state", 1)
def token_of_zero(stage: Stage) -> Observation:
    """There is no state, and ``set_state`` gets a token that no backend has returned."""
    backend = backend_of(stage)
    made = []
    for token in (0, "", b""):
        reply = backend.set_state(b"x", token)
        if reply is not None and reply[2]:
            made.append(token)
        stage.raw("DELETE", f"{STATE}/job")
    seen = f"tokens that created the state: {made}" if made else "no token created the state"
    return Observation(not made, seen)


@of_etcd_v2("B-D", "a corrupt value is read as a state", "a corrupt value raises RendezvousStateError", 1)
def foreign_state(stage: Stage) -> Observation:
    """The key holds a text that no backend has written."""
    from torch.distributed.elastic.rendezvous import RendezvousStateError

    backend = backend_of(stage)
    taken = []
    for text in ("@@@@", "", "YQ==%0A", "Y!Q=="):
        stage.raw("PUT", f"{STATE}/job", f"value={text}")
        try:
            taken.append(f"{text!r} -> {backend.get_state()[0]!r}")
        except RendezvousStateError:
            continue
    return Observation(not taken, "read as a state: " + ", ".join(taken) if taken else "each is refused")


@of_etcd_v2("B-E", "several run ids share one key", "each run id has a key of its own", 1)
def alike_run_ids(stage: Stage) -> Observation:
    """Run ids contain characters that have a special meaning in a URL."""
    for run_id in ("job?1", "job?2", "job#3"):
        backend_of(stage, run_id).set_state(run_id.encode())
    states = [backend_of(stage, run_id).get_state()[0].decode() for run_id in ("job?1", "job?2", "job#3")]
    ok = states == ["job?1", "job?2", "job#3"]
    return Observation(ok, f"job?1, job?2 and job#3 hold {', '.join(states)}")


@of_etcd_v2("B-G", "a run id can name keys outside etcd_prefix", "each run id has a key of its own", 1)
def escaping_run_id(stage: Stage) -> Observation:
    """A run id contains "..", which leads out of the prefix."""
    try:
        backend_of(stage, "../../other/k").set_state(b"x")
    except ValueError:
        return Observation(True, "refused at construction")
    outside = bool(stage.node("/torch/other/k"))
    return Observation(not outside, f"the state is at {'/torch/other/k' if outside else 'a key of its own'}")


@of_etcd_v2(
    "B-H",
    "once the state is deleted, every write raises a connection error",
    "set_state returns None if the state is gone",
    1,
)
def vanished_state(stage: Stage) -> Observation:
    """The state is deleted while a backend holds a token for it."""
    backend = backend_of(stage)
    _, token, _ = backend.set_state(b"x")
    stage.raw("DELETE", f"{STATE}/job")
    attempt = tried(lambda: backend.set_state(b"y", token), 20)
    return Observation(attempt.returned(0) and attempt.value is None, f"set_state with the old token: {attempt.result}")


@of_etcd_v2(
    "B-J",
    "torchrun's timeout and unknown options are silently ignored",
    "options take effect or are errors",
    2,
    reports=("R84",),
)
def options(stage: Stage) -> Observation:
    """A handler gets torchrun's own timeout, and another one gets an unknown option."""
    alone = Attempt(stage.side.registered("etcd-v2", stage.direct, 2, 2, timeout=1).next_rendezvous)
    kept = alone.ended(10) and type(alone.error).__name__ == "RendezvousTimeoutError"
    try:
        stage.side.registered("etcd-v2", stage.direct, keepalive=3)
        unknown = "is dropped"
    except ValueError:
        unknown = "is refused"
    return Observation(kept and unknown == "is refused", f"an unknown option {unknown}; timeout=1: {alone.told()}")


@of_etcd_v2(
    "B-L",
    "how long a closed state blocks its run id cannot be configured",
    "the life time of the state can be configured",
    1,
)
def life_time(stage: Stage) -> Observation:
    """The option ``ttl`` sets how long a closed state blocks its run id."""
    backend, _ = stage.side.module("etcd_rendezvous_backend").create_backend(
        parameters("etcd-v2", stage.direct, ttl=60)
    )
    backend.set_state(b"closed")
    ttl = stage.node(f"{STATE}/job").get("ttl", 0)
    return Observation(0 < ttl <= 60, f"ttl=60: the state stays for {ttl} s")


def _describe_causes(error: BaseException | None) -> str:
    """Describe an error and its causes, as a traceback does."""
    texts = []
    while error is not None:
        texts.append(f"{type(error).__name__}: {' '.join(str(error).split())}")
        error = error.__cause__
    return "; ".join(texts) or "no error"


@of_etcd_v2(
    "B-K", "an etcd without the v2 API: the error does not say so", "the error names the reason", 1, reports=("R85",)
)
def no_v2_api(stage: Stage) -> Observation:
    """etcd's v2 API is off, as it is by default."""
    with EtcdServer(enable_v2=False) as server:
        attempt = tried(lambda: stage.side.registered("etcd-v2", f"127.0.0.1:{server.get_port()}"), 20)
        reasons = _describe_causes(attempt.error)
        return Observation("v2 API" in reasons, reasons[:160])


@of_etcd_v2(
    "B-M", "an IPv6 address is misread, several endpoints are refused", "every endpoint that is given is tried", 1
)
def endpoints(stage: Stage) -> Observation:
    """One endpoint is an IPv6 address without a port. Another is a list, whose first server is down."""

    def refuse(event: str, arguments: tuple[Any, ...]) -> None:
        """Keep away from the default port, where the user may run an etcd."""
        if event == "socket.connect" and arguments[1][1] == 2379:
            raise ConnectionRefusedError

    sys.addaudithook(refuse)
    ipv6 = tried(lambda: stage.side.registered("etcd-v2", "::1", read_timeout=1, join_timeout=1), 10)
    named = "[::1]:2379" in _describe_causes(ipv6.error)
    several = Attempt(partial(stage.side.registered, "etcd-v2", f"{stage.nowhere()},{stage.direct}", read_timeout=5))
    served = several.returned(10)
    seen = f"'::1' is {'[::1]:2379' if named else 'not read as an address'}; two endpoints: "
    return Observation(named and served, seen + ("served" if served else several.told()))


@of_etcd_v2(
    "R84",
    "etcd-v2 has no authentication, and other option names than etcd",
    "both accept a user and the same option names",
    2,
)
def user_and_password(stage: Stage) -> Observation:
    """etcd requires a user, and an option has the name that the backend ``etcd`` uses for it."""
    client, secret = stage.client(), "a secret"
    client.api_execute_json("/v2/auth/users/root", "PUT", params={"user": "root", "password": secret})
    client.api_execute_json("/v2/auth/enable", "PUT", params={})
    credentials = base64.b64encode(f"root:{secret}".encode()).decode()
    client._get_headers = lambda: {"authorization": f"Basic {credentials}"}
    no_guest = {"role": "guest", "revoke": {"kv": {"read": ["/*"], "write": ["/*"]}}}
    client.api_execute_json("/v2/auth/roles/guest", "PUT", params=no_guest)
    make = partial(stage.side.registered, "etcd-v2", stage.direct)
    entered = Attempt(lambda: make(username="root", password=secret).is_closed()).returned(10)
    other_names = tried(lambda: make(protocol="https", cacert="/nowhere/ca.pem"), 10)
    read = "/nowhere/ca.pem" in _describe_causes(other_names.error)
    seen = f"user and password: {'let in' if entered else 'not let in'}; cacert= is {'read' if read else 'dropped'}"
    return Observation(entered and read, seen)


@of_etcd_v2(
    "R79",
    "etcd advertises another address: ValueError from the HTTP client",
    "only documented exceptions are raised",
    3,
)
def changed_advertisement(stage: Stage) -> Observation:
    """etcd advertises another address than before, and a connection is cut."""
    with FaultProxy(("127.0.0.1", stage.server.get_port())) as front:
        backend = backend_of(stage, endpoint=front.endpoint)
        backend.set_state(b"x")
        stage.server.kill()
        stage.server._extra_args = ["--advertise-client-urls", f"http://localhost:{stage.server.get_port()}"]
        stage.server.start()
        front.cut()
        front.order(ProxyFault.DROP_REQUEST, is_any, times=4)  # The HTTP client tries a request this often.
        attempt = Attempt(backend.get_state)
        assert attempt.ended(15)
        from torch.distributed.elastic.rendezvous import RendezvousError

        ok = attempt.error is None or isinstance(attempt.error, RendezvousError)
        return Observation(ok, f"get_state: {attempt.told()}")


@of_etcd_v2(
    "R86",
    "another package named etcd: the import fails",
    "another package named etcd does no harm",
    1,
)
def foreign_module(stage: Stage) -> Observation:
    """Another package named etcd is installed, which has no Client."""
    sys.modules["etcd"] = types.ModuleType("etcd")
    for name in [name for name in sys.modules if name.startswith(f"{PACKAGES[stage.side.name]}.etcd_")]:
        del sys.modules[name]
    try:
        stage.side.module("etcd_rendezvous_backend")
    except Exception as error:
        return Observation(False, f"the import fails: {_describe_causes(error)}")
    endpoint = stage.direct
    attempt = Attempt(lambda: stage.side.registered("etcd-v2", endpoint).is_closed())
    return Observation(attempt.returned(10), f"is_closed() with such a module: {attempt.told()}")


@of_etcd_v2("R05", "jobs without --rdzv-id join each other", "jobs without an id never share keys", 1)
def no_id(stage: Stage) -> Observation:
    """Two jobs have torchrun's default id."""
    from torch.distributed.run import get_args_parser

    given = str(get_args_parser().get_default("rdzv_id"))
    try:
        one, other = (stage.side.registered("etcd-v2", stage.direct, run_id=given) for _ in range(2))
    except ValueError as error:
        return Observation(True, f"refused: {error}"[:100])
    assert one.is_closed() is False
    one.set_closed()
    closed = other.is_closed()
    return Observation(not closed, f"both are run {given!r}: one is closed, the other reads closed = {closed}")
