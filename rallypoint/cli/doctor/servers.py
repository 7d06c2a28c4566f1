"""The probes of ``doctor --endpoint``. Each takes the endpoint, and the other arguments of ``RunInspector`` as JSON."""

from __future__ import annotations

import contextlib
import json
import socket
import ssl
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from rallypoint.cli.doctor.conditions import Finding, Probe, Verdict, run
from rallypoint.cli.doctor.probes import ENVIRONMENT
from rallypoint.cli.shared.runs import ETCD, TCPSTORE
from rallypoint.cli.shared.sight import RunInspector
from rallypoint.impl.transport.connections import ConnectionPool, NotConnectedError
from rallypoint.impl.transport.etcd3_http import FULL, NO_V3, Etcd3Http
from rallypoint.impl.transport.etcd_access import is_v2_unprotected
from rallypoint.impl.transport.etcd_address import bracketed
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable, translate_network_error
from rallypoint.impl.transport.etcd_http import NO_V2, EtcdHttp
from rallypoint.impl.transport.etcd_keys import joined_key
from rallypoint.impl.transport.etcd_tls import create_tls_context
from rallypoint.model.errors import UnusableError

PATIENCE = 5  # The timeout of one request, in seconds.


def kind(where: str, options: str) -> Finding:
    """Find out which kind of server answers. If none does, the port decides."""
    inspector = RunInspector(where, **json.loads(options))
    with contextlib.suppress(UnusableError):
        inspector.each(bool)
    return Finding(Verdict.OK, inspector.first.SERVER.name)


def runs(where: str, options: str) -> Finding:
    inspector = RunInspector(where, **json.loads(options))
    try:
        reports = inspector.reports(leases=False)
    except UnusableError as error:
        return Finding(Verdict.NOT_CHECKED, error.what)
    unhealthy = [name for name, report in reports.items() if report.doubts or report.missing]
    found = f"{len(reports)}; broken or with a missing node: {len(unhealthy)}{inspector.unseen}"
    return Finding(Verdict.OK, found, f"see `rallypoint status --endpoint {where}`" if unhealthy else "")


def tcpstore(where: str, options: str) -> Finding:
    try:
        RunInspector(where, **json.loads(options)).each(bool)
    except UnusableError as error:
        return Finding(Verdict.MISSING, error.where, error.todo)
    return Finding(Verdict.OK, "a TCPStore answers: for the backends rallypoint-c10d and c10d")


def etcd(where: str, options: str) -> Finding:
    try:
        access = RunInspector(where, **json.loads(options)).access
        [(host, port)] = access.endpoints
        server = ConnectionPool(host, port, create_tls_context(access))
    except UnusableError as error:
        return Finding(Verdict.BROKEN, f"{error.what} ({error.where})", error.todo)

    def ask(path: str) -> Any:
        return json.loads(server.ask("GET", path, {}, b"", time.monotonic() + PATIENCE).content)

    try:
        version, health = ask("/version")["etcdserver"], ask("/health")
        is_healthy, reason = health["health"] == "true", health.get("reason") or "it does not say why"
    except NotConnectedError as error:
        if isinstance(error.__cause__, TimeoutError):
            todo = "check whether a firewall blocks it, or correct --endpoint"
            return Finding(Verdict.MISSING, f"{where} cannot be reached: there is no answer", todo)
        return Finding(
            Verdict.MISSING,
            f"{where}: {getattr(error.__cause__, 'strerror', error)}",
            "start the server, or correct --endpoint",
        )
    except TimeoutError:
        found = f"{where} takes connections, and does not answer within {PATIENCE} s"
        return Finding(Verdict.BROKEN, found, "see whether etcd is stopped, overloaded, or short of disk or memory")
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        if access.protocol == "http" and _speaks_tls(host, port):
            todo = "give --protocol https here, protocol=https to jobs, and cacert to both if its CA is your own"
            return Finding(Verdict.BROKEN, f"{where} speaks TLS only", todo)
        cause = translate_network_error(error, where) if isinstance(error, OSError) else None
        if isinstance(cause, UnusableError):
            return Finding(Verdict.BROKEN, f"{cause.what} ({where})", cause.todo)
        return Finding(Verdict.BROKEN, f"{where} answers, but not as an etcd does", "correct --endpoint")
    if not is_healthy:
        todo = "check the other members: a majority must be running and reach each other"
        found = f"etcd {version} answers that it is not healthy: {reason}"
        return Finding(Verdict.BROKEN, found, FULL if "NOSPACE" in reason else todo)
    return Finding(Verdict.OK, f"etcd {version} answers, and is healthy")


def _speaks_tls(host: str, port: int) -> bool:
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # No data is sent over this connection.
    try:
        with socket.create_connection((host, port), timeout=PATIENCE) as plain, context.wrap_socket(plain):
            return True
    except ssl.SSLError as error:
        return error.reason is not None and "ALERT" in error.reason  # The server asks for a client certificate.
    except OSError:
        return False


def etcd_api(where: str, options: str) -> Finding:
    """Check which APIs etcd offers, and whether they accept this user. Each API has its own users."""
    inspector = RunInspector(where, **json.loads(options))
    http, key = EtcdHttp(inspector.access), joined_key(inspector.prefix, "run_")
    refusals: dict[str, UnusableError] = {}
    for name, api in (("v2", http), ("v3", Etcd3Http(http.access))):
        try:
            api.check(key, time.monotonic() + PATIENCE)
        except UnusableError as error:
            refusals[name] = error
        except EtcdUnavailable as error:
            return Finding(Verdict.BROKEN, f"{name}: {error}", "see etcd's log")
    there = [name for name in ("v2", "v3") if name not in refusals or refusals[name].todo not in {NO_V2, NO_V3}]
    if not there:
        todo = "start etcd with --enable-v2, or with its gRPC gateway on, as it is by default"
        return Finding(Verdict.BROKEN, "neither the v2 API nor v3 as JSON", todo)
    found = {
        "v2": "v2",
        "v3": "v3, and no v2: for the backends rallypoint and rallypoint-etcd3",
        "v2 v3": "v2 and v3: all backends work",
    }[" ".join(there)]
    refused = [name for name in there if name in refusals]
    if refused and http.access.username:
        first = refusals[refused[0]]
        return Finding(Verdict.BROKEN, f"{' and '.join(refused)}: {first.what}", first.todo)
    if len(there) == 2 and is_v2_unprotected(http, key, time.monotonic() + PATIENCE):
        found += "; but only v3 asks for a user, and v2 is open to all"
    elif refused:
        found += "; etcd asks for a user: --username and --password-file try one"
    return Finding(Verdict.OK, found)


_RUNS = Probe("runs", runs, needs=("endpoint",), only_for="rallypoint status", seconds=120)
SERVERS = {
    ETCD.name: (
        ("python", "python-etcd", "torch", "device autoload"),
        (Probe("endpoint", etcd), Probe("endpoint API", etcd_api, needs=("endpoint",)), _RUNS),
    ),
    TCPSTORE.name: (("python", "torch", "device autoload"), (Probe("endpoint", tcpstore, seconds=120), _RUNS)),
}
"""For each kind of server: the names of the probes of this machine, and the probes of the server."""


def server_probes(host: str, port: int, access: Mapping[str, str | None]) -> tuple[str, list[Probe]]:
    """Return the kind of the server at this address, and the probes of what jobs need to use it with these options."""
    arguments = (f"{bracketed(host)}:{port}", json.dumps(access))
    found = run(Probe("kind", kind, seconds=120, arguments=arguments))
    # If the options are wrong, the probe of etcd says why.
    server = found.found if found.verdict is Verdict.OK else ETCD.name
    names, of_server = SERVERS[server]
    here = [probe for probe in ENVIRONMENT if probe.name in names]
    return server, here + [replace(probe, arguments=arguments) for probe in of_server]
