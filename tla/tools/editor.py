"""Configurations as the two files that any TLC or editor takes: a module ``MCName.tla``, and ``MCName.cfg``.

``files`` makes them from an entry of the manifest. ``select_in`` reads them back, after a user has changed them.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from rallypoint.model.errors import UnusableError
from rallypoint.tla import SPEC_DIR, find_file, find_files
from rallypoint.tla.tools.cfg import Cfg
from rallypoint.tla.tools.manifest import Config, Counts, Expected, select
from rallypoint.tla.tools.modules import read_source, settable
from rallypoint.tla.tools.prover.syntax import parse
from rallypoint.tla.tools.tlc import Job

STEPS = re.compile(r"\[\]\[(.*)\]_(vars|<<.*?>>)")
_LEVEL_OF_STATES = "1"


@dataclass(frozen=True, slots=True)
class FileConfig(Config):
    """A configuration that has its own cfg file. ``constants`` holds only the numbers, which ``--set`` can change."""

    file: Cfg = field(kw_only=True)

    def cfg(self, *, checking: bool = True) -> str:
        return self.file.with_numbers(self.constants)

    def job(self, *, workers: int = 1, checking: bool = True) -> Job:
        return Config.job(replace(self, file=self.file.without_comments()), workers=workers, checking=checking)


def module_name(config: Config) -> str:
    if isinstance(config, FileConfig):
        return config.module
    return "MC" + "".join(word.capitalize() for word in re.split(r"\W+", config.name))


def specifications(folder: Path) -> list[Path]:
    """Return the modules of the folder that belong to no configuration."""
    return [module for module in find_files("*.tla", folder) if not module.name.startswith("MC")]


def with_idle_steps(formula: str) -> str:
    """Return a specification in which a step that changes nothing is one of the actions."""
    return STEPS.sub(r"[][\1 \/ UNCHANGED \2]_\2", formula)


def files(config: Config) -> Mapping[str, str]:
    """Return the text of the configuration's module and of its cfg file, by file name."""
    name = module_name(config)
    if isinstance(config, FileConfig):
        return {f"{name}.tla": read_source(find_file(f"{name}.tla", config.spec_dir)), f"{name}.cfg": config.cfg()}
    source = config.source()
    formula = re.findall(rf"^{config.specification} == (.*)$", source, re.M)[-1]
    constants = {name: value for name, value in config.constants.items() if name in settable(source)}
    lines = [
        f"---- MODULE {name} ----",
        *textwrap.wrap(config.about, 100, initial_indent=r"\* ", subsequent_indent=r"\* "),
        rf"\* Expected: {f'{config.expected.property} is violated' if config.expected.property else 'it holds'}.",
        f"EXTENDS {config.module}",
        "",
        r"\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.",
        "Checked == " + with_idle_steps(formula),
        "====",
        "",
    ]
    return {
        f"{name}.tla": "\n".join(lines),
        f"{name}.cfg": replace(config, specification="Checked", constants=constants).cfg(),
    }


def select_in(
    folder: Path | None, manifest: Sequence[Config], names: Sequence[str], suggested: Sequence[str] = ()
) -> list[Config]:
    """Return the named configurations, or all of the manifest, for the modules in a user's folder or for our own.

    A name can also be that of a cfg file. In a user's folder, a configuration's MC files take the place of its entry
    in the manifest, and only the verdict is expected. Raises UnusableError, as ``select`` does.
    """
    by_module = {module_name(config): config.name for config in manifest}
    stems = (re.sub(r"\.(tla|cfg)$", "", name) for name in names)
    wanted = dict.fromkeys(by_module.get(stem, stem) for stem in stems)
    place = folder or SPEC_DIR
    cfgs = [cfg.stem for cfg in find_files("*.cfg", place)]
    unlisted, listed = [name for name in cfgs if name in wanted], [name for name in wanted if name not in cfgs]
    configs = select(manifest, listed, [*cfgs, *suggested]) if names else list(manifest)
    if folder is not None:
        configs = [_in_folder(config, folder) for config in configs]
    of_steps = tuple({name for config in manifest for name in config.action_properties})
    for name in unlisted:
        about = f"The configuration in {name}.cfg."
        entry = Config(place, name, about, name, "long", {}, Expected("holds"), action_properties=of_steps)
        configs.append(_read(entry, name))
    return configs


def refuse_state_properties(config: Config) -> None:
    """Raise UnusableError if a cfg file lists a formula about one state as a PROPERTY, which TLC checks only once."""
    if not (isinstance(config, FileConfig) and config.properties):
        return
    try:
        definitions = parse(find_file(f"{config.module}.tla", config.spec_dir)).iterfind(
            "context/entry/UserDefinedOpKind"
        )
    except UnusableError:
        return  # TLC reports what is wrong with the module.
    for definition in definitions:
        name = definition.findtext("uniquename")
        if name in config.properties and definition.findtext("level") == _LEVEL_OF_STATES:
            what = f"TLC would check the PROPERTY {name} only in the first state"
            raise UnusableError(what, config.file.file, f"write INVARIANT {name}")


def find_undefined(entry: Config, folder: Path) -> list[str]:
    """Return what an entry of the manifest names, but the modules in a folder lack, as an earlier copy of them may.

    The entry is checked without these, so they never include a property that it must violate.
    """
    words = set(re.findall(r"\w+", replace(entry, spec_dir=folder).source()))
    properties = [name for name in entry.safety if name not in words and name != entry.expected.property]
    return properties + [name for name, other in entry.replaced.items() if words.isdisjoint((name, other))]


def _in_folder(config: Config, folder: Path) -> Config:
    moved = replace(config, spec_dir=folder, counts=Counts(), expected=replace(config.expected, steps=None))
    if find_file(f"{module_name(config)}.cfg", folder).is_file():
        return _read(moved, module_name(config))
    missing = find_undefined(config, folder)
    invariants = tuple(name for name in moved.invariants if name not in missing)
    of_steps = tuple(name for name in moved.action_properties if name not in missing)
    replaced = {name: other for name, other in moved.replaced.items() if name not in missing}
    return replace(moved, invariants=invariants, action_properties=of_steps, replaced=replaced)


def _read(entry: Config, module: str) -> FileConfig:
    """Return the configuration in this module's cfg file, under the name and with the expectation of ``entry``."""
    path = find_file(f"{module}.cfg", entry.spec_dir)
    file = Cfg(read_source(path), str(path))
    invariants, properties = file.names("INVARIANT"), file.names("PROPERTY")
    if not invariants and not properties:
        raise UnusableError("nothing to check", str(path), "add an INVARIANT or a PROPERTY")
    if properties and file.names("SYMMETRY"):
        raise UnusableError("TLC can miss a violated PROPERTY under SYMMETRY", str(path), "remove one of the two")
    of_steps = tuple(name for name in properties if name in entry.action_properties)
    return FileConfig(
        spec_dir=entry.spec_dir,
        name=entry.name,
        about=entry.about,
        module=module,
        time=entry.time,
        constants=file.numbers(),
        expected=entry.expected,
        invariants=invariants,
        action_properties=of_steps,
        properties=tuple(name for name in properties if name not in of_steps),
        view=" ".join(file.names("VIEW")),
        constraint=", ".join((*file.names("CONSTRAINT"), *file.names("ACTION_CONSTRAINT"))),
        deadlock=file.names("CHECK_DEADLOCK") == ("TRUE",),
        file=file,
    )
