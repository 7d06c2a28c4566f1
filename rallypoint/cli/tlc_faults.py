"""What ``rallypoint tlc`` says about the faults that TLC has chosen."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from typing import Any

from rallypoint.tla.tools.faults import FaultChoice, Tally, has_rounds, kinds_of
from rallypoint.tla.tools.manifest import Config

SEARCH_HEADS = ("nodes", "kinds of faults", "combinations")
SIMULATION_HEADS = ("nodes", "behaviours", "completed a round", "faults")


def any_faults(most: int) -> str:
    return "any fault" if most == 1 else f"any {most} faults"


def cells(config: Config, tally: Tally, choice: FaultChoice) -> dict[str, object]:
    """Return the cells of a run's row, by the heads of their columns."""
    if not tally.faults:
        return {}
    nodes, kinds = config.constants.get("N", ""), len({kind for faults in tally.faults for kind in faults})
    if choice.depth:
        rounds = {"completed a round": tally.rounds} if has_rounds(config) else {}
        return {"nodes": nodes, "behaviours": len(tally.faults), "faults": sum(map(len, tally.faults)), **rounds}
    return {"nodes": nodes, "kinds of faults": kinds, "combinations": len(tally.combinations(choice.most or 0))}


def describe(config: Config, tally: Tally, choice: FaultChoice) -> Iterator[str]:
    """Say in plain words which faults a run without a violation has covered."""
    if not tally.faults or not (choice.depth or choice.most):
        return
    happened = Counter(kind for faults in tally.faults for kind in faults)
    kinds = [kind for kind in kinds_of(config) if config.constants.get(kind.constant)]
    if choice.most and not choice.depth and happened:
        faults = f"{any_faults(choice.most)} of this list at any moment"
        yield f"{config.name}: TLC tried every order of the steps of {_size(config)}, with {faults}:"
        yield from (f"  {kind.meaning}" for kind in kinds if happened[kind.name])
        reached = len(tally.combinations(choice.most))
        possible = math.comb(len(happened) + choice.most - 1, choice.most)
        others = " The others cannot happen at this size, or need another fault first." * (reached < possible)
        yield f"{config.name}: {reached} of the {possible} combinations happened, counting repetitions.{others}"
    elif choice.depth:
        counts = ", ".join(f"{kind.constant} {happened[kind.name]:,}" for kind in kinds if happened[kind.name])
        yield f"{config.name}: {_size(config)}; faults in all behaviours: {counts or 'none'}"
    if idle := [f"{kind.meaning} ({kind.constant})" for kind in kinds if not happened[kind.name]]:
        yield f"{config.name}: these never happened, or changed no state: {'; '.join(idle)}"


def _size(config: Config) -> str:
    constants = config.constants
    if has_rounds(config):
        nodes = "one node" if constants.get("N") == 1 else f"{constants.get('N')} nodes"
        return f"{nodes} with --nnodes={constants.get('Min')}:{constants.get('Max')}"
    calls = {"set_state": constants.get("Sets"), "get_state": constants.get("Gets")}
    if "Names" in constants:
        calls = {" or ".join(constants["Names"]): constants.get("Calls")}
    made = " and ".join(f"{count} call{'s' * (count > 1)} of {name}" for name, count in calls.items() if count)
    return f"{constants.get('N')} clients" + f" that make {made}" * bool(made)


def as_json(config: Config, tally: Tally, *, is_sampled: bool) -> dict[str, Any]:
    """Return the fields of a run's record."""
    if not tally.faults:
        return {}
    if not is_sampled:
        return {"combinations": sorted(set(tally.faults))}
    happened = Counter(kind for faults in tally.faults for kind in faults)
    rounds = tally.rounds if has_rounds(config) else None
    return {"behaviours": len(tally.faults), "completed_a_round": rounds, "faults": dict(sorted(happened.items()))}
