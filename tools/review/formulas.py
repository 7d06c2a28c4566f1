"""What a TLA+ formula depends on, and a run of TLC that checks today's steps against the base revision's formulas."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

from rallypoint.spec.definitions import Definition, parse_definitions
from rallypoint.tla.tools.manifest import Config
from rallypoint.tla.tools.modules import declared, sources, uncommented
from rallypoint.tla.tools.tlc import Job

BASE = "Base"
"""In such a run, the names of the base revision's modules and formulas begin with this."""


@cache
def _scopes(folder: Path, module: str) -> dict[str, dict[str, Definition]]:
    """Return the definitions that a module can name, and the same for each module that it needs."""
    scopes: dict[str, dict[str, Definition]] = {}
    for name, text in sources(folder, module).items():
        extended = re.findall(r"\w+", " ".join(re.findall(r"^EXTENDS (.*)", uncommented(text), re.M)))
        inherited = {word: it for other in extended for word, it in scopes.get(other, {}).items()}
        scopes[name] = inherited | parse_definitions(f"{name}.tla", text)
    return scopes


def module_of(definition: Definition) -> str:
    return Path(definition.file).stem


@cache
def closure(folder: Path, module: str, *names: str) -> frozenset[Definition]:
    """Return these definitions of a module and all that they use. In ``A!B``, B is a name of the instance A."""
    scopes = _scopes(folder, module)
    waiting = [scopes[module][name] for name in names if name in scopes.get(module, ())]
    found = set(waiting)
    for definition in waiting:  # The list grows while it is read.
        own = scopes[module_of(definition)]
        words = definition.uses & set(re.findall(r"(?<![!\w])\w+", definition.meaning))
        used = {own[word] for word in words if word in own}
        for other in re.findall(r"INSTANCE (\w+)", " ".join(it.meaning for it in used)):
            scope = scopes.get(other, {})
            used |= {scope[word] for word in re.findall(r"!(\w+)", definition.meaning) if word in scope}
        waiting += used - found
        found |= used
    return frozenset(found)


def meaning(config: Config, name: str) -> frozenset[str]:
    """Return a value that changes with a formula and with what it uses in this configuration, but not with its name."""
    roots, used = [name], set[Definition]()
    for root in roots:  # The list grows while it is read.
        used |= closure(config.spec_dir, config.module, root)
        roots += {config.replaced[it.name] for it in used if it.name in config.replaced}.difference(roots)
    return frozenset(it.meaning.removeprefix(name) if it.name == name else it.meaning for it in used)


def fairness(config: Config) -> frozenset[Definition]:
    """Return the definitions that a configuration for liveness adds to the steps of ``Spec``."""
    used = closure(config.spec_dir, config.module, config.specification)
    is_fair = any(re.search(r"\b[WS]F_", it.meaning) for it in used)
    return used - closure(config.spec_dir, config.module, "Spec") if is_fair else frozenset()


def has_other_fairness(old: Config, new: Config) -> bool:
    return {it.meaning for it in fairness(old)} != {it.meaning for it in fairness(new)}


def checking(config: Config, names: Sequence[str], prefix: str = "") -> Config:
    """Return the configuration with only these of its properties."""

    def kept(among: Sequence[str]) -> tuple[str, ...]:
        return tuple(prefix + name for name in among if name in names)

    return replace(
        config,
        invariants=kept(config.invariants),
        action_properties=kept(config.action_properties),
        properties=kept(config.properties),
        refines="".join(kept([config.refines])),
    )


def job_with_base(old: Config, steps: Config, names: Sequence[str], beside: Sequence[str] = ()) -> Job:
    """Return a job that checks formulas of the base revision, under its fairness, on today's steps.

    Args:
        old: The base revision's configuration.
        steps: A configuration of today's modules.
        names: The invariants and properties of ``old`` to check.
        beside: The safety properties of ``steps`` that TLC evaluates first.
    """
    promises, first = checking(old, names, BASE), checking(steps, beside)
    job = replace(
        promises,
        spec_dir=steps.spec_dir,
        constants={**old.constants, **steps.constants},
        replaced=steps.replaced,
        invariants=(*first.invariants, *promises.invariants),
        action_properties=(*first.action_properties, *promises.action_properties),
    ).job()
    job = replace(job, generated=_with_base_fairness(old, steps) if has_other_fairness(old, steps) else {})
    return add_base(job, old.spec_dir, old.cfg(), names)


def add_base(job: Job, folder: Path, old_cfg: str, names: Sequence[str]) -> Job:
    """Let the job's module see these formulas of its version in ``folder``, each with the definitions that it had."""
    texts, today = sources(folder, job.module), sources(job.spec_dir, job.module)
    headers = re.compile(r"\b(?:MODULE|EXTENDS|INSTANCE) \w+(?:, *\w+)*")
    own = re.compile(rf"\b(?=(?:{'|'.join(texts)})\b)")
    copies = {BASE + name: headers.sub(lambda line: own.sub(BASE, line[0]), text) for name, text in texts.items()}
    known = {*_constants(today.values()), *_scopes(job.spec_dir, job.module).get(job.module, ())}
    module = f"{job.module}And{BASE}"
    lines = [
        f"---- MODULE {module} ----",
        f"EXTENDS {job.module}",
        *(f"CONSTANT {name}" for name in sorted(_constants(texts.values()) - known)),
        f"{BASE} == INSTANCE {BASE}{job.module}",
        *(f"{BASE}{name} == {BASE}!{name}" for name in names),
        "====",
    ]
    # What a cfg file puts in the place of a definition does not reach into an instance by itself.
    scope = _scopes(folder, job.module)[job.module]
    overrides = "".join(
        f"\nCONSTANT {name} {sign} [{BASE}{module_of(scope[name])}] {value}"
        for name, sign, value in re.findall(r"^CONSTANT (\w+) (<-|=) (.*)", old_cfg, re.M)
        if scope.get(name) in closure(folder, job.module, *names)
    )
    generated = {**job.generated, **copies, module: "\n".join(lines)}
    return replace(job, module=module, cfg=job.cfg + overrides, generated=generated, coverage=False)


def _constants(texts: Iterable[str]) -> set[str]:
    return {name for text in texts for name in declared(uncommented(text))}


def _with_base_fairness(old: Config, steps: Config) -> Mapping[str, str]:
    """Return today's modules with the base revision's fairness. A definition that is gone returns before the next."""
    texts, today = sources(steps.spec_dir, steps.module), _scopes(steps.spec_dir, steps.module).get(steps.module, {})
    restored = ""
    for before in sorted(fairness(old), key=lambda it: (it.file, it.line)):
        restored += f"{before.text}\n"
        if after := today.get(before.name):
            texts[module_of(after)] = texts[module_of(after)].replace(f"\n{after.text}\n", f"\n{restored}", 1)
            restored = ""
    return texts
