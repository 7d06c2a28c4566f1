"""A configuration of the manifest as files for TLC in anybody's editor, or on its own command line.

May live here: these files. Must not live here: what a configuration checks (``manifest.py``).
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Mapping
from dataclasses import replace

from rallypoint.tla.tools.manifest import Config
from rallypoint.tla.tools.modules import declared

STEPS = re.compile(r"\[\]\[(.*)\]_(vars|<<.*?>>)")


def module_name(config: Config) -> str:
    return "MC" + "".join(word.capitalize() for word in re.split(r"\W+", config.name))


def files(config: Config) -> Mapping[str, str]:
    """Name -> text: the module and the cfg file of the configuration.

    TLC calls the end of a run a deadlock unless it is told not to on its command line; here that end is a step, too.
    """
    source = config.source()
    formula = re.findall(rf"^{config.specification} == (.*)$", source, re.M)[-1]
    constants = {name: value for name, value in config.constants.items() if name in declared(source)}
    name = module_name(config)
    lines = [
        f"---- MODULE {name} ----",
        *textwrap.wrap(config.about, 100, initial_indent=r"\* ", subsequent_indent=r"\* "),
        rf"\* Expected: {f'{config.expected.property} is violated' if config.expected.property else 'it holds'}.",
        f"EXTENDS {config.module}",
        "",
        r"\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.",
        "Checked == " + STEPS.sub(r"[][\1 \/ UNCHANGED \2]_\2", formula),
        "====",
        "",
    ]
    return {
        f"{name}.tla": "\n".join(lines),
        f"{name}.cfg": replace(config, specification="Checked", constants=constants).cfg(),
    }
