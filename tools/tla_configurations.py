"""``python -m tools.tla_configurations`` updates the ready MC files in ``tla/`` from the manifests.

A test fails when one of them is out of date. The manual's site also takes its list of configurations from here.
"""

from __future__ import annotations

import re

from rallypoint.spec.protocols import MODELLED
from rallypoint.tla import SPEC_DIR, find_files
from rallypoint.tla.tools.editor import files
from rallypoint.tla.tools.faults import FaultChoice
from rallypoint.tla.tools.instances import SIMULATED_DEPTH, instance
from rallypoint.tla.tools.manifest import Config, load_manifest, select
from rallypoint.tla.tools.modules import read_source

READY = (
    *("dynamic-crash", "dynamic-without-roster", "job-crash", "v3-lost-reply", "register-lost-reply"),
    "store-late-write",
    *("lost-reply", "lost-reply-upstream", "crash", "dead-participant"),
)
"""The configurations that have MC files in ``tla/``. ``MCMeeting`` is not in a manifest, and is not generated."""

INTRODUCTION = """\
# The configurations

This page lists the files `tla/**/manifest*.toml`, as `rallypoint tlc --list` does. [README.md](README.md) explains the names, and says how to run a configuration.

*States* counts the distinct states, and *edges* the steps between them. *Depth* is the number of states on the longest of the shortest paths from the
initial state. "Violated in n steps" gives the length of the shortest counterexample. `--nnodes=MIN:MAX` stands for the constants `Min` and `Max`, and a
*version* is a round. Names such as L-K are defects of PyTorch, which `rallypoint defects --list` explains. "Under Fair" names the
[formula](README.md#formulas) if it is not `Spec`. Without names or `--long`, `rallypoint tlc` leaves out the configurations marked (full) or (long), and
`rallypoint explore` those marked (long).
"""  # noqa: E501


def _load() -> tuple[Config, ...]:
    """Read the manifests anew, because their numbers may just have been rewritten."""
    return load_manifest(*find_files("manifest*.toml"))


def configurations() -> str:
    """One Markdown item for each configuration, in the order of the manifests and below their headings."""
    configs = {config.name: config for config in _load()}
    lines = []
    titles = {f"manifest_{protocol.name}": f"{protocol.title}: " for protocol in MODELLED}
    for file in find_files("manifest*.toml"):
        text = file.read_text(encoding="utf-8")
        for heading, name in re.findall(r'^(?:# --- (.+?) -+|name = "(.+)")$', text, re.M):
            if heading:
                title = titles.get(file.stem, "") + heading
                lines.append(f"\n## {title[0].upper()}{title[1:]}\n")
            else:
                lines.append(f"- `{name}`: {configs[name].about} {_verdict(configs[name])}")
    return "\n".join(lines).lstrip()


def _verdict(config: Config) -> str:
    want, counts = config.expected, config.counts
    if want.verdict == "violated":
        text = f"**{want.property} is violated**" + (f" in {want.steps} steps" if want.steps is not None else "")
    else:
        sizes = f"{counts.states:,} states, {counts.edges:,} edges, depth {counts.depth}" if counts.states else ""
        text = "**Holds**" + (f": {sizes}" if sizes else "")
    formula = "" if config.specification == "Spec" else f", under {config.specification}"
    return f"{text}{formula}{'' if config.time == 'quick' else f' ({config.time})'}."


def page() -> str:
    return f"{INTRODUCTION}\n{configurations()}"


def generated() -> dict[str, str]:
    """Return the text of each generated file, by its path in ``tla/``."""
    texts = {"agent/ProofTypes.tla": read_source(SPEC_DIR / "ProofTypes.tla")}  # An editor looks in one folder only.
    manifest = _load()
    for config in select(manifest, READY):
        folder = config.spec_dir.relative_to(SPEC_DIR)
        texts |= {str(folder / name): text for name, text in files(config).items()}
    texts.update(FaultChoice(depth=SIMULATED_DEPTH).files(instance("etcd", manifest, is_simulated=True)))
    return texts


def main() -> None:
    for name, text in generated().items():
        file = SPEC_DIR / name
        if not file.is_file() or file.read_text(encoding="utf-8") != text:
            file.write_text(text, encoding="utf-8")
            print(f"updated {file.resolve()}")


if __name__ == "__main__":
    main()
