"""Real agents on separate hosts, without --local-addr. Every agent checks that it reaches MASTER_ADDR."""

import os
import socket
import time

import pytest
from samples import slow_except
from separate_hosts import BRIDGE, ETCD, create_hosts, on_hosts, shell, start_etcd
from whole_jobs import Job

from rallypoint.impl.transport import tcpstore
from rallypoint.testing.agent.jobs.torchrun_job import BACKENDS, C10D

pytestmark = pytest.mark.ci


def launch(hosts, endpoint, *options, backend=C10D):
    job = Job(C10D, str(len(hosts)), f"--rdzv-backend={backend}", "--rdzv-id=job", *options)
    if backend != C10D:
        start_etcd()
    for host in hosts:
        job.launch(host.name, [f"--rdzv-endpoint={endpoint}"], host.enter)
    return job


def master(job):
    [address] = {(event.environment["MASTER_ADDR"], event.number("MASTER_PORT")) for event in job.events()}
    return address


@pytest.mark.parametrize("backend", slow_except(BACKENDS, "rallypoint-c10d", "rallypoint-etcd3", "rallypoint-etcd"))
@on_hosts
def test_hosts_that_know_only_their_own_name_get_natural_ranks_and_a_working_address(backend):
    hosts = create_hosts("gpu7", "gpu10", "gpu2")
    job = launch(hosts, hosts[0].address if backend == C10D else ETCD, backend=backend)
    job.trains(["gpu7", "gpu2", "gpu10"] if backend == C10D else ["gpu2", "gpu7", "gpu10"])
    assert master(job)[0] == hosts[0 if backend == C10D else 2].address
    job.finishes(job.agents)


@on_hosts
def test_gloo_works_where_the_endpoint_is_loopback_on_its_own_host_with_another_default_route():
    first, second = hosts = create_hosts("a", "b")
    first.shell("ip link add wan up type veth peer name far; ip link set far up; ip address add 10.8.0.1/24 dev wan")
    first.shell("ip route add default dev wan")
    second.knows(f"{first.address} a")
    job = Job(C10D, "2", "--rdzv-endpoint=a", device="cpu")
    for host in hosts:
        job.launch(host.name, [], lambda host=host: (host.enter(), os.environ.update(GLOO_SOCKET_IFNAME="eth0")))
    job.trains("ab").finishes("ab")


@pytest.mark.parametrize("ports", ["29401", "29401-29404", None])
@on_hosts
def test_a_firewall_is_passed_with_fixed_ports_and_named_without(ports):
    first, second = hosts = create_hosts("a", "b")
    second.shell("ip rule add pref 1 dport 29400-29404 lookup main; ip rule add pref 1 sport 29400-29404 lookup main")
    second.shell("ip rule add pref 2 ipproto tcp prohibit")
    job = launch(hosts, first.address, "--max-restarts=1", *[f"--rdzv-conf=ports={ports}"] * bool(ports))
    if ports:
        job.trains("ab").touch("fail-b")
        assert master(job.trains("ab", 1)) == (first.address, 29401)
    else:
        job.ends(a=1, b=1)
        job.says("b", f"cannot reach the workers' store at {first.address}:")
        job.says("b", "--rdzv-conf=ports=")
        assert "b" not in {event.node for event in job.events()}


@pytest.mark.parametrize("backend", slow_except(BACKENDS, "rallypoint-c10d", "rallypoint-etcd3"))
@on_hosts
def test_a_name_that_comes_late_and_whose_first_address_is_dead(backend):
    hosts = create_hosts("a", "b")
    hosts[0].shell("ip address add 10.9.0.100/24 dev eth0")
    job = launch(hosts, "service", backend=backend)
    job.says("a", "cannot resolve 'service'")
    for host in hosts:
        host.knows("10.9.0.3 service", f"{'10.9.0.100' if backend == C10D else BRIDGE} service")
    job.trains("ab").finishes("ab")


@on_hosts
def test_lookups_that_take_longer_than_a_request_may():
    tcpstore.REPLY_TIMEOUT_S = 0.5
    hosts, look_up = create_hosts("a", "b"), socket.getaddrinfo
    silent_name_server = socket.socket(type=socket.SOCK_DGRAM)
    silent_name_server.bind((BRIDGE, 53))
    for host in hosts:
        (host.etc / "resolv.conf").write_text(f"nameserver {BRIDGE}\noptions timeout:1 attempts:1\n")
        host.knows(f"{hosts[0].address} service {host.name}")
    socket.getaddrinfo = lambda name, *args, **more: time.sleep(name == "service") or look_up(name, *args, **more)
    launch(hosts, "service").trains("ab").finishes("ab")


@on_hosts
def test_an_endpoint_that_is_no_node_is_an_error_that_names_is_host():
    job = launch(create_hosts("a", "b"), BRIDGE, "--rdzv-conf=join_timeout=2")
    job.ends(a=1, b=1)
    job.says("a", "is_host=1")


@pytest.mark.parametrize("by_variables", [False, True])
@on_hosts
def test_a_static_launch_line_keeps_its_node_ranks(by_variables):
    hosts, job = create_hosts("c", "b", "a"), Job(C10D, "3")
    for rank, host in enumerate(hosts):
        line = {"master_addr": hosts[0].address, "master_port": "29500", "node_rank": str(rank)}
        if by_variables:
            os.environ.update({f"PET_{name.upper()}": value for name, value in line.items()})
        job.launch(host.name, [f"--{name}={value}" for name, value in line.items() if not by_variables], host.enter)
    job.trains("cba").finishes("abc")


@pytest.mark.parametrize(("place", "rank"), [("--master-addr", 0), ("--rdzv-endpoint", 1)])
@on_hosts
def test_two_nodes_with_one_rank_are_both_named(place, rank):
    hosts, job = create_hosts("a", "b"), Job(C10D, "2")
    for host in hosts:
        job.launch(host.name, [f"{place}={hosts[0].address}", f"--node-rank={rank}"], host.enter)
    job.ends(a=1, b=1)
    for node in "ab":
        job.says(node, f"a and b both have --node-rank={rank}")
    assert job.events() == []


@pytest.mark.parametrize("backend", BACKENDS[:2])
@on_hosts
def test_workers_outlast_a_network_gap(backend):
    hosts, conf = create_hosts("a", "b"), "--rdzv-conf=keep_alive_interval=1,keep_alive_ttl=3"
    job = launch(hosts, hosts[0].address if backend == C10D else ETCD, conf, backend=backend).trains("ab")
    shell(f"ip link set {hosts[1].link} nomaster")
    job.says("a", "lost b")
    shell(f"ip link set {hosts[1].link} master br0")
    job.says("a", "round 1 goes on")
    job.finishes("ab")
    assert job.rounds() == 1
