"""Random jobs keep all invariants. The nightly profile draws new ones."""

import pytest

from rallypoint.testing import JobMachine

pytestmark = pytest.mark.timeout(2700)  # One test plays all jobs of a backend, and CI gives it a quarter of a core.


class C10d(JobMachine):
    backend = "rallypoint-c10d"


class Etcd3(JobMachine):
    backend = "rallypoint-etcd3"


class Etcd(JobMachine):
    backend = "rallypoint-etcd"


class EtcdV2(JobMachine):
    backend = "rallypoint-etcd-v2"


TestC10d = C10d.TestCase
TestEtcd3 = Etcd3.TestCase
TestEtcd = pytest.mark.ci(Etcd.TestCase)
TestEtcdV2 = pytest.mark.ci(EtcdV2.TestCase)
