"""The probes of ``doctor --endpoint``. Each takes the endpoint, and the other arguments of ``RunInspector`` as JSON."""

from __future__ import annotations

import contextlib
import json
import re
import socket
import ssl
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from http import HTTPStatus

from rallypoint.cli.doctor.conditions import Finding, Probe, Verdict, run
from rallypoint.cli.doctor.probes import ENVIRONMENT
from rallypoint.cli.shared.inspector import RunInspector
from rallypoint.cli.shared.runs import ETCD, TCPSTORE
from rallypoint.impl.core.addresses import resolve
from rallypoint.impl.transport.connections import ConnectionPool, NotConnectedError, Stream
from rallypoint.impl.transport.etcd3_http import FULL, NAMELESS, NO_V3, OWN_CERTIFICATE, Etcd3Http, as_base64
from rallypoint.impl.transport.etcd_access import is_v2_unprotected
from rallypoint.impl.transport.etcd_address import Access, bracketed
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable, translate_network_error
from rallypoint.impl.transport.etcd_http import NO_V2, EtcdHttp
from rallypoint.impl.transport.etcd_keys import joined_key
from rallypoint.impl.transport.etcd_tls import create_tls_context
from rallypoint.impl.transport.watches import PROXY_ADVICE
from rallypoint.model.errors import UnusableError

PATIENCE = 5  # The timeout of one request, in seconds.
WATCH_ATTEMPTS = 4
RECOMMENDED_ETCD = ((3, 4, 42), (3, 5, 36), (3, 6, 9))  # Of each series, the first release without the faults below.
OLD_ETCD = (
    f"warning: upgrade to etcd {', '.join('.'.join(map(str, one)) for one in RECOMMENDED_ETCD)} or later. Older "
    "releases can serve stale reads, and some revoke the leases of healthy nodes when the leader's disk stalls"
)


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
    """Check that one address can serve jobs, and name those that cannot."""
    good, bad = _check_addresses(where, options)
    problems, todo = _describe_problems(bad)
    if not good:
        return Finding(bad[0].verdict, problems, todo)
    shown = next((it for it in good if it.todo), good[0])
    if not bad:
        return shown
    return Finding(
        Verdict.OK, f"{shown.found}; jobs pass over: {problems}", "; ".join(filter(None, (todo, shown.todo)))
    )


def members(where: str, options: str) -> Finding:
    """Check that every address can serve jobs, so that any one of them may be lost."""
    good, bad = _check_addresses(where, options)
    return (
        Finding(Verdict.BROKEN, *_describe_problems(bad))
        if bad
        else Finding(Verdict.OK, f"all {len(good)} are healthy")
    )


def _describe_problems(findings: list[Finding]) -> tuple[str, str]:
    return "; ".join(it.found for it in findings), "; ".join(dict.fromkeys(it.todo for it in findings))


def _check_addresses(where: str, options: str) -> tuple[list[Finding], list[Finding]]:
    """Return the findings on the addresses that can serve, and on the others."""
    try:
        access = RunInspector(where, **json.loads(options)).access
        with ThreadPoolExecutor() as pool:
            found = [it for each in pool.map(lambda end: _check_host(access, *end), access.endpoints) for it in each]
    except UnusableError as error:
        return [], [Finding(Verdict.BROKEN, f"{error.what} ({error.where})", error.todo)]
    return [it for it in found if it.verdict is Verdict.OK], [it for it in found if it.verdict is not Verdict.OK]


def _check_host(access: Access, host: str, port: int) -> list[Finding]:
    """Check each address of a name. If only one IP version answers, as for localhost, the other is left out."""
    where = f"{bracketed(host)}:{port}"
    try:
        addresses = resolve(host, PATIENCE)
    except OSError as error:
        return [Finding(Verdict.MISSING, f"{where} cannot be reached: {error}", "correct --endpoint")]
    names = {it: where if len(addresses) == 1 else f"{where} ({it})" for it in addresses}
    found = {it: _check_address(access, host, port, it, name) for it, name in names.items()}
    versions = {":" in it for it in addresses if found[it].verdict is not Verdict.MISSING}
    return [found[it] for it in addresses if not versions or (":" in it) in versions]


def _check_address(access: Access, host: str, port: int, address: str, where: str) -> Finding:
    server = ConnectionPool(host, port, create_tls_context(access), address)
    try:
        with contextlib.closing(server):
            reply = server.ask("GET", "/version", {}, b"", time.monotonic() + PATIENCE)
            if reply.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
                found = f"{where} answers, but cannot serve (HTTP status {reply.status})"
                return Finding(Verdict.BROKEN, found, "if that is a proxy, check that it reaches a running etcd")
            version = str(json.loads(reply.content)["etcdserver"])
            health = json.loads(server.ask("GET", "/health", {}, b"", time.monotonic() + 2 * PATIENCE).content)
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
        if access.protocol == "http" and _speaks_tls(address, port):
            todo = "give --protocol https here, protocol=https to jobs, and cacert to both if its CA is your own"
            return Finding(Verdict.BROKEN, f"{where} speaks TLS only", todo)
        cause = translate_network_error(error, where) if isinstance(error, OSError) else None
        if isinstance(cause, UnusableError):
            return Finding(Verdict.BROKEN, f"{cause.what} ({where})", cause.todo)
        todo = "correct --endpoint; if that is an `etcd grpc-proxy`, which has no JSON gateway, name etcd itself"
        return Finding(Verdict.BROKEN, f"{where} answers, but not as an etcd does", todo)
    if not is_healthy:
        todo = "check the other members: a majority must be running and reach each other"
        found = f"etcd {version} at {where} answers that it is not healthy: {reason}"
        return Finding(Verdict.BROKEN, found, FULL if "NOSPACE" in reason else todo)
    return Finding(Verdict.OK, f"etcd {version} answers, and is healthy", OLD_ETCD if is_outdated(version) else "")


def is_outdated(version: str) -> bool:
    """Return whether this etcd is older than the recommended release of its series."""
    release = tuple(map(int, re.findall(r"\d+", version)[:3]))
    return release < RECOMMENDED_ETCD[0] or any(first[:2] <= release < first for first in RECOMMENDED_ETCD)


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
    http3 = Etcd3Http(http.access)
    for name, api in (("v2", http), ("v3", http3)):
        try:
            api.check(key, time.monotonic() + 4 * PATIENCE)
        except UnusableError as error:
            refusals[name] = error
        except EtcdUnavailable as error:
            return Finding(Verdict.BROKEN, f"{name}: {error}", "see etcd's log")
    there = [name for name in ("v2", "v3") if name not in refusals or refusals[name].todo not in {NO_V2, NO_V3}]
    if not there:
        return Finding(Verdict.BROKEN, "neither the v2 API nor v3 as JSON", f"start etcd with --enable-v2, or {NO_V3}")
    if "v3" in refusals and refusals["v3"].todo in {OWN_CERTIFICATE, NAMELESS}:
        verdict, which = (Verdict.BROKEN, "v3") if "v2" in refusals else (Verdict.OK, "v2, but not v3")
        return Finding(verdict, f"{which}: {refusals['v3'].what}", refusals["v3"].todo)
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
    if "v3" not in refusals and not _can_watch(http3, key):
        return Finding(Verdict.OK, f"{found}; but v3's watches stay silent or are refused, so jobs poll", PROXY_ADVICE)
    return Finding(Verdict.OK, found, "" if "v3" in there else f"for rallypoint-etcd3, {NO_V3}")


def _can_watch(http: Etcd3Http, key: str) -> bool:
    for _ in range(WATCH_ATTEMPTS):
        stream = http.stream("/watch", {"create_request": {"key": as_base64(key)}}, time.monotonic() + 2 * PATIENCE)
        if isinstance(stream, Stream):
            stream.close()
            return True
    return False


_RUNS = Probe("runs", runs, needs=("endpoint",), only_for="rallypoint status", seconds=120)
SERVERS: dict[str, tuple[tuple[str, ...], tuple[Probe, ...]]] = {
    ETCD.name: (
        ("python", "python-etcd", "torch", "device autoload"),
        (
            Probe("endpoint", etcd, seconds=120),
            Probe("endpoint API", etcd_api, needs=("endpoint",), seconds=120),
            _RUNS,
        ),
    ),
    TCPSTORE.name: (("python", "torch", "device autoload"), (Probe("endpoint", tcpstore, seconds=120), _RUNS)),
}
"""For each kind of server: the names of the probes of this machine, and the probes of the server."""


def server_probes(endpoint: str, access: Mapping[str, str | None]) -> tuple[str, list[Probe]]:
    """Return the kind of the server at this endpoint, and the probes of what jobs need to use it with these options."""
    arguments = (endpoint, json.dumps(access))
    found = run(Probe("kind", kind, seconds=120, arguments=arguments))
    # If the options are wrong, the probe of etcd says why.
    server = found.found if found.verdict is Verdict.OK else ETCD.name
    names, of_server = SERVERS[server]
    if server == ETCD.name and "," in endpoint:
        of_server = (*of_server, Probe("members", members, needs=("endpoint",), seconds=120))
    here = [probe for probe in ENVIRONMENT if probe.name in names]
    return server, here + [replace(probe, arguments=arguments) for probe in of_server]
