"""Mutants of the TLA+ text of the protocol on etcd v2, and how TLC checks one."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from reference import Reference
from tlc_graphs import state_graph

from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools import tlc
from rallypoint.tla.tools.modules import sources


@dataclass(frozen=True)
class TlaMutant:
    """A text that occurs once in Rendezvous.tla and the modules that build on it, and its replacement."""

    name: str
    old: str
    new: str

    def texts(self) -> dict[str, str]:
        right = sources(SPEC_DIR, "RendezvousVariants")
        places = "".join(right.values()).count(self.old)
        assert places == 1, f"{self.name}: {places} places"
        return {name: text.replace(self.old, self.new) for name, text in right.items()}


TLA_MUTANTS = (
    TlaMutant("Joined: freezes early", "j.size = MaxOf(x) THEN Frozen(j)", "j.size >= MinOf(x) THEN Frozen(j)"),
    TlaMutant("ConfirmedBy: repetitions count", "key \\notin Elements(d.keeps)", "TRUE"),
    TlaMutant(
        "ConfirmedBy: count starts at 1", '!.status = "final", !.waiting = 0', '!.status = "final", !.waiting = 1'
    ),
    TlaMutant("Announced: not once", "IF x.id \\in Elements(d.waiters) THEN d", "IF FALSE THEN d"),
    TlaMutant("RankOf: one more", "id => k <= m) - 1", "id => k <= m)"),
    TlaMutant(
        "IsFullyConfirmed: at least",
        "IsFullyConfirmed(d) == Cardinality(Elements(d.keeps)) = d.size",
        "IsFullyConfirmed(d) == Cardinality(Elements(d.keeps)) <= d.size",
    ),
    TlaMutant("Enter: keeps its lease", 'Leaving(x, "leave", "create")', 'Idle(x, "create")'),
    TlaMutant("Dispatch: ignores the missing", "ELSE IF missing # {} THEN Seeing", "ELSE IF FALSE THEN Seeing"),
    TlaMutant("Hurried: only when frozen", ' \\/ (d.status = "joinable" /\\ d.size >= MinOf(x))', ""),
    TlaMutant("Gathered: waits for no confirmation", "id) \\in store.ready", "id) \\in store.keys"),
    TlaMutant("Readied: brings a lease back", "IF key \\in store.keys \\ store.ready", "IF key \\notin store.ready"),
    TlaMutant("ToJoin: each for itself", 'IF Leader(d) = None THEN "join"', 'IF TRUE THEN "join"'),
    TlaMutant(
        "Apply: final keeps its TTL", "x.seen, d, Hurried(d, x))", 'x.seen, d, Hurried(d, x) \\/ x.pc = "confirm")'
    ),
    TlaMutant(
        "Apply: bump from anything",
        'store.count = (IF r.op = "create" THEN NoCount ELSE r.m)',
        'store.count <= (IF r.op = "create" THEN NoCount ELSE r.n)',
    ),
    TlaMutant("Bump: fatal", 'Overtaken(x) == At(x, "read")', 'Overtaken(x) == At(x, "fatal")'),
    TlaMutant("OwnsLastCall: the first", "x.rank = MinOf(x) - 1", "x.rank = 0"),
    TlaMutant("Refused: rereads", "IF d = NoDoc THEN StartOver(x) ELSE Phase", "Phase"),
    TlaMutant(
        "LoseReply: even if nothing changed",
        "Apply(Want(w[i])).store\n    /\\ store' # store\n",
        "Apply(Want(w[i])).store\n",
    ),
    TlaMutant("Held: no grace for a new key", 'IF x.pc = "confirm" /\\ x.lease = None', "IF FALSE"),
    TlaMutant(
        "DocumentExpires: keeps the mark", "[store EXCEPT !.doc = NoDoc, !.ttl = FALSE]", "[store EXCEPT !.doc = NoDoc]"
    ),
    TlaMutant(
        "HasOtherBounds: never", "HasOtherBounds(x, d) == d.bounds", "HasOtherBounds(x, d) == FALSE /\\ d.bounds"
    ),
    TlaMutant(
        "OnForeign: waits on",
        'Seeing(x, "destroy", d) ELSE Dispatch(x, d, {})',
        "Seeing(x, x.pc, d) ELSE Dispatch(x, d, {})",
    ),
    TlaMutant("OthersHaveStayed: at any moment", "OthersHaveStayed(i) == Quiet /\\ ", "OthersHaveStayed(i) == "),
    TlaMutant(
        "Opened: other bounds", "Joined(Joinable(x.version, Bounds(x))", "Joined(Joinable(x.version, <<Min, Max>>)"
    ),
    TlaMutant("BecomeMember: never mixed", "!.mixed = IsMixed(d)", "!.mixed = FALSE"),
    TlaMutant("Counted: the floor stays", "!.count = n, !.floor = IF n > @ THEN n ELSE @]", "!.count = n]"),
    TlaMutant("LastNumber: of the counter alone", "store.floor > store.count THEN", "FALSE THEN"),
    TlaMutant("Recount: from zero", "!.version = store.floor]", "!.version = 0]"),
    TlaMutant("OnAwaitAddress: waits on", "/\\ Missing(x) = {} THEN [x EXCEPT", "THEN [x EXCEPT"),
    TlaMutant("Apply: closed for ever", "ClosedOf(x.seen, x.outcome), ClosedTtl", "ClosedOf(x.seen, x.outcome), FALSE"),
    TlaMutant("Remember: closed for ever", "THEN [hist EXCEPT !.closed = FALSE] ELSE hist", "THEN hist ELSE hist"),
    TlaMutant(
        "SeeClosed: in any version",
        '"member" /\\ IsDone(x)',
        '"member" /\\ IsDone([x EXCEPT !.version = store.doc.version])',
    ),
    TlaMutant("MembershipStatus: spares disturb", " /\\ HasRoom(x) THEN", " THEN"),
    TlaMutant("CutOff: goes on", "TheirCutOff(x) == IF x.pc \\in Ended", "TheirCutOff(x) == IF TRUE"),
    TlaMutant("Reenter: leaves a mixed version at once", "IF x.mixed \\/ x.lease", "IF x.lease"),
    TlaMutant("RunOut: at any moment", "RunOut == Quiet /\\ ", "RunOut == "),
    TlaMutant("LastCallEnds: at any moment", "LastCallEnds(i) == Quiet /\\ ", "LastCallEnds(i) == "),
    TlaMutant("MeetAgain: untold", "MembershipStatus(w[i]) > 0 /\\ MeetsAgain(i)", "MeetsAgain(i)"),
)


def judge_tla(mutant: TlaMutant, references: Sequence[Reference]) -> dict[str, str]:
    """Run TLC on the mutated specification until a graph differs from the reference. Each space needs a JVM."""
    outcome = {}
    with tempfile.TemporaryDirectory(prefix="rallypoint-mutant-") as place:
        for name, text in mutant.texts().items():
            Path(place, f"{name}.tla").write_text(text, encoding="utf-8")
        for right in references:
            result, graph = state_graph(_bounded(right, Path(place)))
            assert result.states, f"{mutant.name}: TLC did not start, which is no kill: {result.reason}"
            assert "not finished" not in result.reason, f"{mutant.name}: no kill: {result.reason}"
            if graph != right.graph:
                outcome["graph"] = right.config.name
                if result.verdict == "violated":
                    outcome["invariants"] = f"{result.violates} in {right.config.name}"
                break
    return outcome


def _bounded(right: Reference, place: Path) -> tlc.Job:
    """A mutant may have infinitely many states, and one step beyond the reference graph is enough to detect it."""
    job = replace(right.config, properties=()).job()  # Liveness means nothing in a part of a graph.
    text = f'---- MODULE Bounded ----\nEXTENDS {job.module}, TLC\nNear == TLCGet("level") <= {right.depth + 1}\n====\n'
    (place / "Bounded.tla").write_text(text, encoding="utf-8")
    return replace(job, spec_dir=place, module="Bounded", cfg=f"{job.cfg}\nCONSTRAINT Near\n")
