"""What ``model/job`` promises. The contracts of the machine play one node against the script of ``scripted.py``."""

from rallypoint.testing.contracts.contract import Contract
from rallypoint.testing.contracts.job import blame, entering, exits, formats, functions, members, rounds, waiting

_MODULES = (waiting, entering, members, exits, rounds, blame, formats)
CONTRACTS = (
    *functions.CONTRACTS,
    *(value for module in _MODULES for value in vars(module).values() if isinstance(value, Contract)),
)
