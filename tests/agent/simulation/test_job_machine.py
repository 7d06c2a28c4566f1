"""Random jobs keep all invariants. The nightly profile draws new ones."""

import pytest
from hypothesis import settings

from rallypoint.testing import JobMachine

pytestmark = pytest.mark.ci  # The quick run has the jobs of test_campaign.py.
EXAMPLES = 8 if settings.get_current_profile_name() == "ci" else settings().max_examples


class C10d(JobMachine):
    backend = "rallypoint-c10d"


class Etcd3(JobMachine):
    backend = "rallypoint-etcd3"


class Etcd(JobMachine):
    backend = "rallypoint-etcd"


class EtcdV2(JobMachine):
    backend = "rallypoint-etcd-v2"


class OneNode(Etcd3):
    max_nodes = 1


TestOneNode = OneNode.TestCase
TestOneNode.settings = settings(TestOneNode.settings, max_examples=max(1, settings().max_examples // 10))
TestC10d = C10d.TestCase
TestEtcd3 = Etcd3.TestCase
TestC10d.settings = TestEtcd3.settings = settings(TestC10d.settings, max_examples=EXAMPLES)
TestEtcd = Etcd.TestCase
TestEtcdV2 = pytest.mark.slow(EtcdV2.TestCase)
# Agents poll etcd's v2 API, so that a job on it takes five times as long.
TestEtcd.settings = TestEtcdV2.settings = settings(TestEtcd.settings, max_examples=max(1, EXAMPLES // 5))
