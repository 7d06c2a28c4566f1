"""Jobs and ``doctor`` on an etcd behind a real nginx."""

import json
import subprocess
import tempfile
from pathlib import Path

import pytest
from separate_hosts import BRIDGE, ETCD, create_hosts, on_hosts, require, shell, start_etcd
from whole_jobs import Job

from rallypoint.cli.doctor import servers
from rallypoint.cli.doctor.conditions import Verdict
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.server.process import is_healthy
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.testing.processes.child import wait_until

pytestmark = pytest.mark.ci
SECOND_ADDRESS = "10.9.0.253"
DEFAULT, UNBUFFERED, WEB_SITE, NOBODY = (f"{BRIDGE}:{port}" for port in range(8080, 8084))
WITHOUT_ETCD = f"{SECOND_ADDRESS}:8080"
SERVERS = {
    DEFAULT: f"proxy_pass http://{ETCD};",
    UNBUFFERED: f"proxy_pass http://{ETCD}; proxy_buffering off;",
    WITHOUT_ETCD: f"proxy_pass http://{NOBODY};",
    WEB_SITE: "return 404;",
}


def hosts_with_nginx(*names):
    """The name ``service`` leads to a proxy without an etcd first, and then to one with the default settings."""
    require("nginx")
    hosts, folder = create_hosts(*names), Path(tempfile.mkdtemp())
    shell(f"ip address add {SECOND_ADDRESS}/24 dev br0")
    for host in hosts:
        host.knows(f"{SECOND_ADDRESS} service", f"{BRIDGE} service")
    start_etcd()
    lines = [f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")]
    lines += [f"server {{ listen {address}; location / {{ {rule} }} }}" for address, rule in SERVERS.items()]
    head = "daemon off; master_process off; user root; pid nginx.pid; events {}"
    (folder / "nginx.conf").write_text(f"{head} http {{ access_log off; {' '.join(lines)} }}")
    subprocess.Popen(["nginx", "-p", folder, "-e", "stderr", "-c", "nginx.conf"])
    assert wait_until(lambda: is_healthy(BRIDGE, 8080, 1), 60)
    return hosts


@on_hosts
def test_a_job_passes_over_bad_addresses_and_says_once_that_it_polls():
    hosts = hosts_with_nginx("a", "b")
    job = Job("rallypoint-etcd3", "2", "--rdzv-id=job", "--max-restarts=1", endpoint=f"{WEB_SITE},service:8080")
    for host in hosts:
        job.launch(host.name, [f"--rdzv-endpoint={job.endpoint}"], host.enter)
    job.trains("ab")
    for node in "ab":
        job.says(node, "this node polls")
    job.touch("fail-b")
    job.trains("ab", 1).finishes("ab", failures=1)
    assert [job.log(node).count("this node polls") for node in "ab"] == [1, 1]


@on_hosts
def test_a_batch_that_is_too_large_for_the_proxy_is_written_in_parts():
    hosts_with_nginx()
    store, keys = EtcdStore(Etcd3Http(Access(((BRIDGE, 8080),))), "/store"), list("abcdefghij")
    store.multi_set(keys, [bytes(100_000)] * 10)
    assert store.multi_get(keys) == [bytes(100_000)] * 10


@on_hosts
def test_doctor_tells_an_unreachable_address_from_a_useless_one_and_from_silent_watches():
    hosts_with_nginx("a")[0].enter()
    options = json.dumps({"prefix": None, "protocol": "http"})
    for probe, where, verdict, text in [
        (servers.etcd, NOBODY, Verdict.MISSING, "refused"),
        (servers.etcd, WITHOUT_ETCD, Verdict.BROKEN, "cannot serve"),
        (servers.etcd, WEB_SITE, Verdict.BROKEN, "not as an etcd"),
        (servers.etcd, "service:8080", Verdict.OK, SECOND_ADDRESS),
        (servers.etcd, f"{NOBODY},{ETCD}", Verdict.OK, NOBODY),
        (servers.members, f"{NOBODY},{ETCD}", Verdict.BROKEN, NOBODY),
        (servers.members, f"{DEFAULT},{ETCD}", Verdict.OK, "all 2"),
        (servers.etcd_api, "service:8080", Verdict.OK, "proxy_buffering off"),
    ]:
        finding = probe(where, options)
        assert finding.verdict is verdict, finding
        assert text in finding.found + finding.todo
    assert servers.etcd_api(UNBUFFERED, options) == servers.etcd_api(ETCD, options)
