"""The instances of the protocols on which TLC chooses the faults. ``rallypoint tlc`` knows them by their names."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from rallypoint.tla.tools.faults import with_budgets
from rallypoint.tla.tools.manifest import Config, Constant, select

SIMULATED_BUDGET = 10
"""How often each kind of fault may happen in a simulated behaviour."""
SIMULATED_DEPTH = 200


@dataclass(frozen=True, slots=True)
class Instance:
    """A protocol with all its invariants, which come from the manifest's configuration ``like``.

    A search has the constants ``small``. A simulation has ``large`` on top of them. ``instead`` names the formulas
    of ``module`` that take the place of some invariants, or "" for none.
    """

    about: str
    like: str
    small: Mapping[str, Constant]
    large: Mapping[str, Constant]
    module: str = ""
    instead: Mapping[str, str] = field(default_factory=dict)


_TWO: Mapping[str, Constant] = {"N": 2, "Min": 1, "Max": 2}
_FIVE: Mapping[str, Constant] = {"N": 5, "Min": 2, "Max": 4}
_CALLS = ["get", "wait", "check", "set", "add", "append", "compare_set", "delete_key"]

INSTANCES: Mapping[str, Instance] = {
    "etcd": Instance("The rendezvous on etcd v2", "crash", {**_TWO, "Addresses": True, "Bootstrap": True}, _FIVE),
    "etcd-mixed": Instance(
        "The rendezvous on etcd v2 in a group with PyTorch's nodes",
        "mixed",
        {**_TWO, "Addresses": True, "Bootstrap": True, "Theirs": [1]},
        {**_FIVE, "Theirs": [1, 3]},
        "MixedGroup",
        {
            **dict.fromkeys(("RankUnique", "WorldAgree", "AddressOfRank0"), "RanksAgreeInNewVersions"),
            "OneLiveVersion": "OursAreTold",
            "FinalAllConfirmed": "OursJoinConfirmed",
            "CountMatchesWaiters": "OursAreCounted",
            "OneSlotEach": "OursHaveOneSlot",
            "LeaseKept": "OursKeepLeases",
            "OnlyMembersDecide": "OursCloseByDecision",
            "ClosedIsFinal": "ClosedUnlessLost",
            "StopHasCause": "OursStopForCause",
            "NoFatalRace": "",
        },
    ),
    "etcd3": Instance("The rendezvous on etcd v3", "v3-crash", {**_TWO, "Addresses": True}, _FIVE),
    "dynamic": Instance("The dynamic rendezvous on a store outside the job", "dynamic-crash", _TWO, _FIVE),
    "dynamic-host": Instance(
        "The dynamic rendezvous on a store that a node serves", "dynamic-crash", {**_TWO, "Host": [0]}, _FIVE
    ),
    "register": Instance(
        "The register of EtcdRendezvousBackend",
        "register-lost-reply",
        {"N": 2, "Sets": 3, "Gets": 0},
        {"N": 4, "Sets": 20, "Gets": 5},
    ),
    "store": Instance(
        "EtcdStore on etcd v2",
        "store-late-write",
        {"N": 2, "Calls": 2, "Names": ["add", "delete_key"]},
        {"N": 3, "Calls": 10, "Names": _CALLS},
    ),
    "store-v3": Instance(
        "EtcdStore on etcd v3",
        "store-late-write",
        {"N": 2, "Calls": 2, "Names": ["set", "add", "delete_key"], "V3": True},
        {"N": 3, "Calls": 10, "Names": _CALLS},
    ),
}
PROTOCOLS = tuple(name for name in INSTANCES if name != "etcd-mixed")
"""The instances that ``--faults`` searches by default. With PyTorch's nodes, two faults take too long."""


def instance(name: str, manifest: Sequence[Config], *, is_simulated: bool, folder: Path | None = None) -> Config:
    """Return an instance as a configuration, for the modules in a user's folder or for our own."""
    chosen = INSTANCES[name]
    [like] = select(manifest, [chosen.like])
    constants = {**like.constants, **chosen.small, **(chosen.large if is_simulated else {})}
    about = f"{chosen.about}, with faults of all kinds."
    config = replace(like, spec_dir=folder or like.spec_dir, name=name, about=about, constants=constants)
    invariants = dict.fromkeys(chosen.instead.get(invariant, invariant) for invariant in like.invariants)
    config = replace(config, module=chosen.module or like.module, invariants=tuple(filter(None, invariants)))
    return with_budgets(config, SIMULATED_BUDGET)
