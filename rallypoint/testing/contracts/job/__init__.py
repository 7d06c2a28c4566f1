"""What ``model/job`` promises. The contracts of the machine play one node against the script of ``scripted.py``."""

from rallypoint.testing.contracts.contract import contracts_of
from rallypoint.testing.contracts.job import blame, entering, exits, formats, functions, members, rounds, waiting

CONTRACTS = contracts_of(functions, waiting, entering, members, exits, rounds, blame, formats)
