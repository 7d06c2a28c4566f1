"""The contracts of each protocol, and the bugs that are planted to test them."""

from __future__ import annotations

import document_contracts
import dynamic_contracts
import etcd3_contracts
import etcd_contracts
import etcd_plants
import job_contracts
import job_plants
import worker_contracts
import worker_plants
from contract import contracts_of

CONTRACTS = {
    "etcd": (*document_contracts.CONTRACTS, *etcd_contracts.CONTRACTS),
    "etcd3": etcd3_contracts.CONTRACTS,
    "dynamic": dynamic_contracts.CONTRACTS,
    "job": contracts_of(job_contracts),
    "workers": contracts_of(worker_contracts),
}
PLANTS = {
    "etcd": etcd_plants.PLANTS,
    "etcd3": etcd3_contracts.PLANTS,
    "dynamic": dynamic_contracts.PLANTS,
    "job": job_plants.PLANTS,
    "workers": worker_plants.PLANTS,
}
