"""What is mutated for each protocol, and the small spaces on which its mutants are checked."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache

from mutate import Mutant, candidates
from tla_mutants import TLA_MUTANTS, TlaMutant

from rallypoint.model.etcd.rules import HARDENING
from rallypoint.spec.protocols import of_module
from rallypoint.spec.sources import ROOT
from rallypoint.tla.tools import manifest, twin_etcd

SOURCES = {
    "etcd": (
        *("model/fair.py", "model/relation.py", "model/etcd/*.py"),
        *("tla/Rendezvous.tla", "tla/RendezvousPyTorch.tla", "tla/RendezvousVariants.tla"),
    ),
    "etcd3": ("model/etcd3/*.py", "tla/Rendezvous3.tla"),
    "dynamic": ("model/dynamic/*.py", "tla/Dynamic.tla", "tla/DynamicBatch.tla", "tla/DynamicPyTorch.tla"),
    "job": ("model/core/*.py", "model/agent/job/*.py", "tla/agent/Job.tla"),
}
"""The model and the specification of each protocol. What the models share is mutated with etcd or with the job."""

Constants = Mapping[str, manifest.Constant]

NOT_MUTATED = ("variants", "forecast")
"""The variants are planted mistakes themselves, and the forecast only describes a run for ``rallypoint status``."""


@dataclass(frozen=True)
class Subject:
    """One protocol. ``examples`` are modules in tests/model whose tests need no fixtures.

    If ``thorough`` is given, only these functions give all their mutants by default. Every second one of the others
    gives one, and the checksum of its name picks both.
    """

    name: str
    spaces: Callable[[], list[manifest.Config]]
    examples: tuple[str, ...]
    thorough: frozenset[str] | None = None
    tla_mutants: tuple[TlaMutant, ...] = ()
    needs_reasons: bool = True
    """Whether each survivor needs a reason. The job's model is also tested by simulated jobs, which do not run here."""

    @property
    def modules(self) -> list[str]:
        """The mutated modules, below ``rallypoint.model``."""
        files = (file for pattern in SOURCES[self.name] for file in sorted(ROOT.glob(pattern)) if file.suffix == ".py")
        names = (".".join(file.relative_to(ROOT / "model").with_suffix("").parts) for file in files)
        return [name.removesuffix(".__init__") for name in names if not name.endswith(NOT_MUTATED)]

    def every_mutant(self) -> list[Mutant]:
        return [mutant for module in self.modules for mutant in candidates(module)]

    def chosen(self) -> list[Mutant]:
        by_function: dict[str, list[Mutant]] = {}
        for mutant in self.every_mutant():
            by_function.setdefault(f"{mutant.module}.{mutant.function}", []).append(mutant)
        found = []
        for name, mutants in by_function.items():
            checksum = zlib.crc32(name.removeprefix(f"{self.name}.").encode())
            if self.thorough is None or name in self.thorough:
                found.extend(mutants)
            elif checksum % 2:
                found.append(mutants[checksum // 2 % len(mutants)])
        return found


@cache
def _entries() -> dict[str, manifest.Config]:
    return {config.name: config for config in manifest.load_manifest()}


def _space(entry: str, specification: str = "", **changes: manifest.Constant) -> manifest.Config:
    """Return an entry of the manifest with other constants, or with fair steps."""
    config = _entries()[entry]
    name = " ".join([entry, *filter(None, [specification]), *(f"{key}={value}" for key, value in changes.items())])
    config = replace(config, name=name, constants={**config.constants, **changes})
    if specification:
        return replace(
            config, specification=specification, properties=tuple(of_module(config.module).properties.LIVENESS)
        )
    return config


UPSTREAM_HOLDS = ("TypeOK", "RankUnique", "RanksDense", "WorldAgree", "WorldBounds")
HARDENED: tuple[Constants, ...] = (
    {"Min": 1, "LostReplies": 1},
    {"Expiries": 1},
    {"Min": 1, "Deadlines": 1},
    {"Min": 1, "Max": 1, "LostLeases": 1, "Closes": 1},
    {"LostLeases": 1},
    {"N": 1, "Min": 1, "Max": 1, "LostRuns": 1},
    {"N": 1, "Min": 1, "Max": 1, "Closes": 1, "Expiries": 1},
    {"Min": 1, "Others": [1], "OtherMin": 2, "OtherMax": 2, "Crashes": 1},
    {"Closes": 1},
    {"Theirs": [1], "Rejoins": 1},
    {"Bootstrap": True, "Crashes": 1},
    {"Addresses": True, "Bootstrap": True, "Theirs": [1]},
    {"N": 1, "Min": 1, "Max": 1, "Delays": 1, "Expiries": 1, "Rejoins": 1},
    {"Rules": [rule for rule in HARDENING if rule != "idempotent_confirm"]},  # No node leads, and nothing fails.
)
UPSTREAM: tuple[Constants, ...] = (
    {"Min": 1, "Closes": 1},
    {"Crashes": 1},
    {"EarlyWakes": 1},
    {"N": 1, "Min": 1, "Expiries": 1, "Deadlines": 1},
    {"N": 1, "Min": 1, "Max": 1, "LostRuns": 1},
    {"N": 1, "Min": 1, "Max": 1, "Outages": 1},
    {"Bootstrap": True, "Deadlines": 1},
    {"N": 1, "Min": 1, "Max": 1, "Rules": ["counter_restored"]},  # Slots have no owners, and no node reads twice.
    # A leader lacks one of the rules that it needs.
    {"Rules": ["owned_slots", "early_lease", "races_not_fatal", "counter_restored"], "LostReplies": 1},
)
FAIR: tuple[tuple[str, Constants], ...] = (
    ("Fair", {"Crashes": 1}),
    ("FairWithoutTtl", {"Rejoins": 1}),
    ("FairWithoutTtl", {"Min": 1}),
    ("FairWithoutTtl", {"Max": 3, "Others": [1], "OtherMin": 1, "OtherMax": 3}),
)


def _etcd_spaces() -> list[manifest.Config]:
    def small(rules: str, constants: Constants, specification: str = "") -> manifest.Config:
        config = _space("lost-reply", specification, **{"LostReplies": 0, **constants})
        space = twin_etcd.model_config(config)
        replaced = twin_etcd.replaced(space.rules, mixed=bool(space.theirs))
        return replace(config, name=f"{rules} {constants}", module="RendezvousVariants", replaced=replaced)

    upstream = [small("upstream", {"Rules": ["reread"], **constants}) for constants in UPSTREAM]
    return [
        *(small("hardened", constants) for constants in HARDENED),
        *(replace(config, invariants=UPSTREAM_HOLDS) for config in upstream),
        replace(small("mixed", {"Theirs": [1], "LostRuns": 1}), invariants=("VersionNeverReused",)),
        *(small(formula, constants, formula) for formula, constants in FAIR),
    ]


def _etcd3_spaces() -> list[manifest.Config]:
    return [
        *map(_space, ("v3-crash", "v3-lost-reply", "v3-lost-run", "v3-other-bounds", "v3-meeting-again-live")),
        _space("v3-closed-twice", Min=2),
        _space("v3-given-up", Min=2),
        _space("v3-lost-lease", Max=1, Closes=1),
        _space("v3-closing", N=1, Max=1, Crashes=1, Restarts=1),
        _space("v3-crash", N=3, Min=3, Max=3, Crashes=0),
        _space("v3-crash", Min=2, Max=3, Crashes=0),
        _space("v3-closed-ends"),
        _space("v3-late-grant", Min=2, Deadlines=0, Addresses=True),
    ]


def _dynamic_spaces() -> list[manifest.Config]:
    ours = ("closing", "lost-reply", "crash", "pause", "other-bounds", "host-hangs", "host-returns", "lost-run")
    return [
        *(_space(f"dynamic-{name}") for name in (*ours, "mixed-ours-first", "meeting-again-live", "mixed-live")),
        _space("dynamic-given-up", Deadlines=1, Rejoins=1, Max=1),
        _space("dynamic-pause", Max=1, Failures=1),
        _space("dynamic-crash-live", Min=2),
        _space("dynamic-batch", LostReplies=1),
        replace(_space("dynamic-upstream-space", Rejoins=1, Deadlines=1), invariants=()),
        replace(_space("dynamic-upstream-space", Max=1, Crashes=1), invariants=()),
        replace(_space("dynamic-mixed-sharing"), properties=()),
    ]


def _job_spaces() -> list[manifest.Config]:
    names = ("failures", "network-gap", "signal", "barrier", "other-command", "too-few", "replacement", "crash")
    fencing = ("dead-guard", "false-refusal", "dead-agent-and-guard")
    return [_space(f"job-{name}") for name in (*names, "foreign-standby", "failing-node", *fencing)]


ETCD_THOROUGH = frozenset(
    {
        "etcd.system._normalize",  # the floor of the version numbers
        "etcd.participant.has_other_bounds",  # bounds
        "etcd.requests.await_address",
        "etcd.worker._on_foreign",
        "etcd.worker._on_counter",
        "etcd.pytorch.cut_off",
        "etcd.participant.start_address_exchange",
        "etcd.worker.notice",  # a member that sees its version closed
        "etcd.worker.reenter",  # mixed groups
        "etcd.system.told",
        "etcd.system._list_round",
    }
)

JOB_EXAMPLES = tuple(
    f"test_job_{name}" for name in ("cases", "evidence", "admission", "functions", "rounds", "blame", "formats")
)

SUBJECTS = {
    subject.name: subject
    for subject in (
        Subject("etcd", _etcd_spaces, ("test_etcd_cases",), ETCD_THOROUGH, TLA_MUTANTS),
        Subject("etcd3", _etcd3_spaces, ("test_etcd3_cases",)),
        Subject("dynamic", _dynamic_spaces, ("test_dynamic_cases", "test_dynamic_batch", "test_dynamic_heartbeats")),
        Subject("job", _job_spaces, JOB_EXAMPLES, needs_reasons=False),
    )
}
