"""The contracts of each protocol, and the bugs that are planted to test them."""

from __future__ import annotations

import document_contracts
import dynamic_contracts
import etcd3_contracts
import etcd_contracts
import etcd_plants
import job_plants
import worker_plants

from rallypoint.testing.contracts import job, workers
from rallypoint.testing.contracts.contract import contracts_of

CONTRACTS = {
    "etcd": (*document_contracts.CONTRACTS, *etcd_contracts.CONTRACTS),
    "etcd3": etcd3_contracts.CONTRACTS,
    "dynamic": dynamic_contracts.CONTRACTS,
    "job": contracts_of(job),
    "workers": contracts_of(workers),
}
PLANTS = {
    "etcd": etcd_plants.PLANTS,
    "etcd3": etcd3_contracts.PLANTS,
    "dynamic": dynamic_contracts.PLANTS,
    "job": job_plants.PLANTS,
    "workers": worker_plants.PLANTS,
}
