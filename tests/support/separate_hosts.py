"""Hosts with their own network, name and /etc/hosts, on one bridge. Use them inside ``network.isolated``."""

import ctypes
import functools
import os
import shutil
import signal
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

from rallypoint.impl.etcd_server import find_etcd
from rallypoint.impl.server.process import is_healthy
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import NoNetworkError, isolated

BRIDGE = "10.9.0.254"
ETCD = f"{BRIDGE}:2379"


def require(*programs):
    """Outside CI, a test that lacks one of these is reported as not checked."""
    if os.geteuid() or not all(map(shutil.which, programs)):
        raise NoNetworkError("no separate hosts", ", ".join(programs), "install these, and run the test as root")


def on_hosts(test):
    run = isolated(300)(test)

    @functools.wraps(test)
    def checked(*args, **kwargs):
        require("ip", "unshare")
        run(*args, **kwargs)

    return checked


def shell(command, **more):
    return subprocess.check_output(["sh", "-ec", command], text=True, timeout=120, **more)


class Host:
    def __init__(self, name, number):
        self.name, self.address, self.link = name, f"10.9.0.{number}", f"link{number}"
        self.etc = Path(tempfile.mkdtemp())
        self.knows(f"127.0.1.1 {name}")  # This is how Debian installs a machine.
        (self.etc / "resolv.conf").write_text("nameserver 127.0.0.1\n")
        mounts = "".join(f"mount --bind {self.etc}/{file} /etc/{file}; " for file in ("hosts", "resolv.conf"))
        script = f"{mounts}hostname {name}; echo; exec sleep 3600"
        command = ["unshare", "--net", "--uts", "--mount", "sh", "-ec", script]
        self.keeper = subprocess.Popen(command, stdout=subprocess.PIPE)
        assert self.keeper.stdout.readline()
        shell(f"ip link add {self.link} up master br0 type veth peer name eth0 netns {self.keeper.pid}")
        self.shell(f"ip link set lo up; ip link set eth0 up; ip address add {self.address}/24 dev eth0")

    def knows(self, *lines):
        (self.etc / "hosts").write_text("\n".join(["127.0.0.1 localhost", *lines, ""]))

    def enter(self):
        """Move the calling process, which must have one thread, to this host."""
        folder = os.getcwd()
        for kind in ("net", "uts", "mnt"):
            with open(f"/proc/{self.keeper.pid}/ns/{kind}") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
        os.chdir(folder)

    def power_off(self):
        shell(f"ip link set {self.link} nomaster")
        self.kill_processes()

    def kill_processes(self):
        network = os.readlink(f"/proc/{self.keeper.pid}/ns/net")
        for process in Path("/proc").glob("[0-9]*"):  # In this namespace, all processes are this test's own.
            with suppress(OSError):
                if os.readlink(process / "ns/net") == network and int(process.name) != self.keeper.pid:
                    os.kill(int(process.name), signal.SIGKILL)

    def shell(self, command):
        return shell(command, preexec_fn=self.enter)


def create_hosts(*names):
    assert os.getpid() == 1, "not in a network of its own"
    shell(f"ip link add br0 address 02:00:00:00:09:fe up type bridge; ip address add {BRIDGE}/24 dev br0")
    return [Host(name, number) for number, name in enumerate(names, 1)]


def start_etcd():
    urls = [f"--{kind}-client-urls=http://{ETCD}" for kind in ("listen", "advertise")]
    subprocess.Popen([find_etcd().path, "--enable-v2", *urls], cwd=tempfile.mkdtemp(), stderr=subprocess.DEVNULL)
    assert wait_until(lambda: is_healthy(BRIDGE, 2379, 1), 60)
