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
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.manifest import Config, load_manifest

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
    return NUMBERS.sub(lambda match: f"{match[1]} = {numbers[match[1]]}", entry)


def main(names: Sequence[str], path: Path) -> int:
    """Rewrite the manifest, all entries or the named ones; the number of those that have another verdict."""
    configs = {config.name: config for config in load_manifest(path)}
    head, *entries = re.split(r"(?m)^(?=\[\[config\]\]$)", path.read_text(encoding="utf-8"))
    wrong = 0
    for number, entry in enumerate(entries):
        config = configs[re.findall(r'(?m)^name = "(.*)"$', entry)[0]]
        if spaces.left_to_tlc(config) or (names and config.name not in names):
            continue
        try:
            entries[number] = pinned(entry, config)
        except ValueError as error:
            wrong += 1
            print(f"{config.name}: {error}", file=sys.stderr)
    path.write_text("".join([head, *entries]), encoding="utf-8")
    return wrong


if __name__ == "__main__":
    sys.exit(min(sum(main(sys.argv[1:], path) for path in SPEC_DIR.glob("manifest*.toml")), 1))
