"""The list of configurations for people, drawn from the manifest: ``python -m rallypoint.tla.tools.readme`` prints it.

A test holds ``tla/README.md`` against it, so it cannot drift.
"""

from __future__ import annotations

import re

from rallypoint.spec.protocols import MODELLED
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.manifest import Config, load_manifest


def configurations() -> str:
    """One Markdown item for each configuration, in the order of the manifests and below their headings."""
    configs = {config.name: config for config in load_manifest()}
    lines = []
    titles = {f"manifest_{protocol.name}": f"{protocol.title}: " for protocol in MODELLED}
    for file in sorted(SPEC_DIR.glob("manifest*.toml")):
        text = file.read_text(encoding="utf-8")
        for heading, name in re.findall(r'^(?:# --- (.+?) -+|name = "(.+)")$', text, re.M):
            if heading:
                title = titles.get(file.stem, "") + heading
                lines.append(f"\n### {title[0].upper()}{title[1:]}\n")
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


if __name__ == "__main__":
    print(configurations())
