"""The parameters of a run, which machine follows them, and the names of the run's keys.

``Rules(min, max)`` name our worker, which runs jobs; ``upstream(rules)`` PyTorch's own class, defects included;
``without(rules, hardening)`` a variant of ours. No worker asks which: ``variants.py`` chooses the machine.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, fields

from rallypoint.model.job import check_bounds


@dataclass(frozen=True, slots=True)
class Rules:
    """The parameters of a run, and which machine follows them. Traces store these fields by name.

    ``root``: the etcd directory of the run's rendezvous, without trailing slash. TTLs in seconds; ``closed_ttl`` is
    how long a closed run stays closed.
    ``bootstrap``: a rendezvous is over when the members have the address of their rank 0, too.
    ``reread``: it is PyTorch's class, which reads the document again before each write.
    From ``owned_slots`` on: the hardenings that it has. Each removes the defects that are named behind it.
    """

    min_workers: int
    max_workers: int
    root: str = ""
    setup_ttl: float = 5
    joinable_ttl: float = 10
    frozen_ttl: float = 10
    keep_alive_ttl: float = 10
    closed_ttl: float = 7200
    bootstrap: bool = False
    reread: bool = False
    owned_slots: bool = True  # L-J
    idempotent_confirm: bool = True  # L-K
    counted_once: bool = True  # L-B, L-C, L-M
    races_not_fatal: bool = True  # L-L, L-O
    leave_at_once: bool = True  # L-P
    early_lease: bool = True  # L-N
    told_when_stale: bool = True  # L-W
    spares_parked: bool = True  # R63
    tireless_leases: bool = True  # L-V
    counter_restored: bool = True  # L-A
    bounds_agreed: bool = True  # L-Q, L-R
    address_watched: bool = True  # L-S
    closing_always_closes: bool = True  # L-D
    closed_expires: bool = True  # L-E
    members_decide: bool = True  # R112

    @property
    def led(self) -> bool:
        """The first participant with an owner lets the others in, and ends the confirmations, by one write for all.

        It is found by its slot, its death voids the version, and to confirm for all must count each once.
        """
        return self.owned_slots and self.early_lease and self.idempotent_confirm

    def __post_init__(self) -> None:
        check_bounds(self.min_workers, self.max_workers)
        if self.early_lease and not self.owned_slots:
            raise ValueError("early_lease needs owned_slots: the keep-alive is found through the slot's owner")


HARDENING = tuple(
    field.name for field in fields(Rules) if field.type == "bool" and field.name not in ("bootstrap", "reread")
)


def without(rules: Rules, *switches: str) -> Rules:
    """The same rules with some hardenings switched off."""
    return Rules(**{**asdict(rules), **dict.fromkeys(switches, False)})


def upstream(rules: Rules) -> Rules:
    """The same parameters under PyTorch's rules."""
    return Rules(**{**asdict(rules), **dict.fromkeys(HARDENING, False), "reread": True})


def active_version_key(rules: Rules) -> str:
    return rules.root + "/active_version"


def version_counter_key(rules: Rules) -> str:
    return rules.root + "/version_counter"


def version_directory(rules: Rules, version: int | None) -> str:
    return f"{rules.root}/v_{version}"
