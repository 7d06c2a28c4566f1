"""The stores of the handlers and the backend agree with simple oracles, on a real etcd that loses messages."""

import pytest
from backend_machine import BackendMachine
from store_machine import DynamicStoreMachine, Etcd2StoreMachine, Etcd3StoreMachine

pytestmark = [pytest.mark.ci, pytest.mark.timeout(0)]


@pytest.mark.parametrize("kind", [Etcd2StoreMachine, Etcd3StoreMachine, DynamicStoreMachine, BackendMachine])
def test_store_and_backend(kind, own_etcd, pytestconfig):
    kind.run(own_etcd, pytestconfig.option.examples)
