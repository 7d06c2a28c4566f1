"""After a change of the rules: ``python -m tools.pins [NAME...]`` writes the model's numbers into
the manifests in ``tla/``.

It writes the numbers of states, edges, depths and steps, which TLC must then find by itself. A verdict is a claim, so a
run with another verdict than its entry's is reported, and nothing is written for it.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from pathlib import Path

from rallypoint.cli.shared import spaces
from rallypoint.tla import find_files
from rallypoint.tla.tools.manifest import Config, Counts, load_manifest

NUMBERS = re.compile(r"\b(states|edges|depth|steps) = \d+")


def pinned(entry: str, config: Config) -> str:
    """The manifest's text of one entry with the numbers that the model finds. ValueError for another verdict."""
    found = spaces.explore(config)
    want = config.expected
    if want.property is None and (found.runs or not found.complete):
        raise ValueError(found.verdict)
    if want.property is not None and want.property not in found.runs:
        raise ValueError(f"{want.property} is not violated")
    steps = len(found.runs[want.property]) if want.property is not None else 0
    numbers = {**found.sizes, "steps": steps}
    if want.states and want.states / 2 <= found.states <= want.states * 2:
        numbers["states"] = want.states  # Where a search meets a violation depends on the order of the model's moves.
    return NUMBERS.sub(lambda match: f"{match[1]} = {numbers[match[1]]}", _with_places(entry, config))


def _with_places(entry: str, config: Config) -> str:
    """Add zeros for the numbers that an entry lacks."""
    if config.expected.property is not None:
        zeros = "".join(f", {name} = 0" for name in _lacking(config))
        return re.sub(r"(?m)^(expected = \{.*?) *\}", rf"\1{zeros} }}", entry)
    counts = r"\g<0>\ncounts = { states = 0, edges = 0, depth = 0 }"
    return re.sub(r"(?m)^expected = .*", counts, entry) if _lacking(config) else entry


def _lacking(config: Config) -> list[str]:
    """Return the numbers that an entry lacks. A run that violates liveness has no steps: TLC finds another one."""
    want = config.expected
    if want.property is None:
        return ["counts"] * (config.counts == Counts())
    return ["steps"] * (want.steps is None and not config.properties) + ["states"] * (want.states is None)


def renewed(path: Path, names: Sequence[str] = (), *, long: bool = True) -> tuple[str, int]:
    """Return a manifest's text with the model's numbers, and how many entries have another verdict than expected.

    With ``names``, only these are searched. Without ``long``, a long one is searched only if it has no numbers yet.
    """
    configs = {config.name: config for config in load_manifest(path)}
    head, *entries = re.split(r"(?m)^(?=\[\[config\]\]$)", path.read_text(encoding="utf-8"))
    wrong, left_out, has_changed = 0, 0, False
    for number, entry in enumerate(entries):
        config = configs[re.findall(r'(?m)^name = "(.*)"', entry)[0]]
        if (names and config.name not in names) or spaces.left_to_tlc(config):
            continue
        if config.time == "long" and not long and not _lacking(config):
            left_out += 1
            continue
        try:
            entries[number] = pinned(entry, config)
        except ValueError as error:
            wrong += 1
            print(f"{config.name}: {error}; mend the protocol, or `expected` in {path.name}", file=sys.stderr)
        has_changed |= entries[number] != entry and not _lacking(config)
    if has_changed and left_out:
        todo = "`python -m tools.generate --long` renews them"
        print(f"The numbers of {left_out} long configurations may have changed, too: {todo}.", file=sys.stderr)
    return "".join([head, *entries]), wrong


def main(names: Sequence[str], path: Path) -> int:
    """Rewrite the manifest, all entries or the named ones; the number of those that have another verdict."""
    text, wrong = renewed(path, names)
    path.write_text(text, encoding="utf-8")
    return wrong


if __name__ == "__main__":
    sys.exit(min(sum(main(sys.argv[1:], path) for path in find_files("manifest*.toml")), 1))
