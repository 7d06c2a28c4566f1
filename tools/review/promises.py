"""Check today's steps against the promises of the base revision, so that a change cannot weaken its own checks.

A promise is a property that a configuration or a proof checks, or a one-page specification. The regular checks cover
it for as long as its formula, the definitions that it uses, the fairness and the bounds all stay the same. A new
configuration must keep each promise that the base revision keeps with the same nodes and faults.
"""

from __future__ import annotations

import importlib
import re
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from rallypoint.cli.check.rows import Row
from rallypoint.cli.shared import spaces
from rallypoint.model.verdicts import HOLDS, VIOLATED
from rallypoint.spec.parts import Protocol
from rallypoint.tla.tools import tlc, values
from rallypoint.tla.tools.manifest import TIMEOUT_S, Config
from rallypoint.tla.tools.modules import read_source
from rallypoint.tla.tools.output import TlcResult
from tools.review import beyond, formulas
from tools.review.changes import module_name
from tools.review.formulas import BASE, closure, meaning, module_of
from tools.review.impact import Impact, checked_by
from tools.review.memory import Memory
from tools.review.plan import size
from tools.review.results import PROMISES, Results, Weakening
from tools.review.withdrawn import has_all_runs, revived, successor


class _Check(NamedTuple):
    """Some promises, and a function that yields those of them that one configuration breaks."""

    names: Sequence[str]
    find_broken: Callable[[Sequence[str]], Iterator[Weakening]]


def check_promises(impact: Impact, old_root: Path, results: Results, on_progress: Callable[[str], None]) -> None:
    """Add a row for each promise that the regular checks no longer cover. Small configurations give short runs."""
    configs = sorted((config for config in impact.old_configs if config.time != "long"), key=size)
    checked: set[str] = set()
    broken: set[str] = set()
    memory, of_new_configs = results.memory, _new_config_checks(impact, old_root, results)
    for check in (
        *_page_checks(configs, impact, memory),
        *of_new_configs,
        *_config_checks(configs, impact, old_root, memory),
    ):
        if names := [name for name in check.names if name not in broken]:
            on_progress(f"{impact.protocol.title}: checking the base revision's {', '.join(names)}")
            checked.update(names)
            for weakening in check.find_broken(names):
                broken.add(weakening.name)
                results.add_weakening(weakening, impact.protocol.title)
    for name in sorted(checked - broken):
        results.add(Row(PROMISES, name, "", HOLDS, subject=impact.protocol.title))


def _config_checks(configs: Sequence[Config], impact: Impact, old_root: Path, memory: Memory) -> Iterator[_Check]:
    # TypeOK promises nothing, and must change with each new field.
    promised = checked_by(config for config in configs if not config.expected.property) - {"TypeOK"}
    for old in configs:
        new, names = successor(old, impact), sorted(checked_by([old]) & promised)
        if (name := old.expected.property) is None:
            steps = new if new and has_all_runs(old, new, impact) else revived(old, impact)
            yield _Check(_uncovered(old, steps, names, is_run=steps is new), partial(_check_steps, memory, old, steps))
            predicates = sorted(_changed_only_in_python(impact) & checked_by([steps]) & promised)
            yield _Check(predicates, partial(_check_predicates, steps, impact.protocol, old_root))
        elif name in promised and new and (today := new.expected.property) in new.safety:
            names = [name] if name in old.safety and meaning(old, name) != meaning(new, today) else []
            yield _Check(names, partial(_check_counterexample, memory, old, new))


def _changed_only_in_python(impact: Impact) -> set[str]:
    has_new_model = any(change.file.startswith("model/") for change in impact.python)
    return impact.changed_predicates - impact.changed_formulas if has_new_model else set()


def _new_config_checks(impact: Impact, old_root: Path, results: Results) -> Iterator[_Check]:
    """Yield the checks of the configurations with new values, and of those that were derived for a new constant."""
    derived = (config for it in beyond.find_new_constants([impact]) for config in beyond.derived_configs(it))
    memory, searched = results.memory, [config for config in derived if config.name in results.searches]
    for new in sorted((*impact.configs, *searched), key=size):
        if (old := _as_in_base(new, impact)) and (new.time != "long" or new.name in results.searches):
            names = sorted(checked_by([old]) - {"TypeOK"})
            find_broken = partial(_check_steps, memory, old, new)
            yield _Check(_uncovered(old, new, names, is_run=True), partial(_kept_by_base, memory, old, find_broken))
            find_broken = partial(_check_predicates, new, impact.protocol, old_root)
            predicates = sorted(_changed_only_in_python(impact) & checked_by([new]) & {*names})
            yield _Check(predicates, partial(_kept_by_base, memory, old, find_broken))


def _as_in_base(new: Config, impact: Impact) -> Config | None:
    """Return the configuration for the base revision's modules, with all that was promised of its specification.

    Return None if it must be violated, or if the base revision has it already.
    """
    kind = new.module, new.specification, None
    alike = [old for old in impact.old_configs if (old.module, old.specification, old.expected.property) == kind]
    if new.expected.property or not alike:
        return None
    if any(
        (revived(old, impact).constants, old.without) == (revived(new, impact).constants, new.without) for old in alike
    ):
        return None
    nearest = min(alike, key=lambda old: (old.without != new.without, len(old.replaced.keys() ^ new.replaced.keys())))
    promised: dict[str, Any] = {
        key: tuple(dict.fromkeys(name for old in alike for name in getattr(old, key)))
        for key in ("invariants", "action_properties", "properties")
    }
    refines = next((old.refines for old in alike if old.refines), "")
    return replace(nearest, name=new.name, time=new.time, constants=new.constants, refines=refines, **promised)


def _kept_by_base(
    memory: Memory, old: Config, find_broken: Callable[[Sequence[str]], Iterator[Weakening]], names: Sequence[str]
) -> Iterator[Weakening]:
    """Leave out what the base revision's own steps violate, too. It was not promised for these nodes and faults."""
    for weakening in find_broken(names):
        if memory.run_tlc(replace(formulas.checking(old, [weakening.name]).job(), coverage=False)).verdict != VIOLATED:
            yield weakening


def _uncovered(old: Config, steps: Config, names: Sequence[str], *, is_run: bool) -> list[str]:
    """Return the properties that neither the base revision nor a regular run has checked on these steps."""
    if meaning(old, old.specification) == meaning(steps, steps.specification):
        return []
    is_covering = is_run and not formulas.has_other_fairness(old, steps)
    covered = {meaning(steps, name) for name in checked_by([steps])} if is_covering else set()
    return [name for name in names if meaning(old, name) not in covered]


def _check_steps(memory: Memory, old: Config, steps: Config, names: Sequence[str]) -> Iterator[Weakening]:
    result = memory.run_tlc(formulas.job_with_base(old, steps, names))
    if result.verdict == HOLDS:
        return
    culprit = names[0] if len(names) == 1 else (result.violates or "").removeprefix(BASE)
    if culprit in names:
        fairness = ", under the base revision's fairness" if formulas.has_other_fairness(old, steps) else ""
        yield _weakening(culprit, result, f"today's steps violate its old version in `{old.name}`{fairness}")
        groups = [[name for name in names if name != culprit]]
    else:  # TLC names no temporal property, and none that it cannot evaluate.
        groups = [[name] for name in names]
    for group in filter(None, groups):
        yield from _check_steps(memory, old, steps, group)


def _check_counterexample(memory: Memory, old: Config, new: Config, names: Sequence[str]) -> Iterator[Weakening]:
    """A protocol that is wrong on purpose reaches the states in which two versions of a property can differ."""
    today = new.expected.property or ""
    result = memory.run_tlc(formulas.job_with_base(old, new, names, beside=[today]))
    if result.verdict != HOLDS and result.violates != today:
        yield _weakening(names[0], result, f"today's formula allows a run of `{new.name}` that the old one forbids")


def _page_checks(configs: Sequence[Config], impact: Impact, memory: Memory) -> Iterator[_Check]:
    """Yield a check for each changed one-page specification: a module whose ``Spec`` a configuration implements."""
    used = ((it.spec_dir, closure(it.spec_dir, it.module, *it.tlc_properties)) for it in configs)
    for page, folder in {module_of(it): folder for folder, found in used for it in found if it.name == "Spec"}.items():
        before, after = (
            ({it.meaning for it in closure(place, page, "Spec")}, _read_bounds(place, page))
            for place in (folder, impact.spec_dir)
        )
        yield _Check([page] if before != after else [], partial(_check_page, memory, folder, impact.spec_dir))


def _find_runnable(folder: Path, page: str) -> str:
    """Return the module whose cfg file runs a one-page specification alone, or ""."""
    return next((name for name in (page, f"MC{page}") if (folder / f"{name}.cfg").is_file()), "")


def _read_bounds(folder: Path, page: str) -> set[str]:
    """Return the constants and the constraints of that cfg file, with the definitions that they name."""
    module = _find_runnable(folder, page)
    cfg = read_source(folder / f"{module}.cfg") if module else ""
    names = re.findall(r"(?:<-|CONSTRAINT) *(\w+)", cfg)
    return {*re.findall(r"^CONST.*", cfg, re.M), *(it.meaning for it in closure(folder, module, *names))}


def _check_page(memory: Memory, old_folder: Path, folder: Path, names: Sequence[str]) -> Iterator[Weakening]:
    """Each step of today's version must be one of the old version, within the bounds of the old cfg file."""
    [page] = names
    if not (module := _find_runnable(old_folder, page)) or not (folder / f"{module}.tla").is_file():
        yield Weakening(page, "it has changed, and no cfg file lets TLC compare it with its old version")
        return
    if _read_bounds(old_folder, page) != _read_bounds(folder, page):
        yield Weakening(page, "the bounds within which TLC compares it with its old version have changed")
        return
    cfg = (old_folder / f"{module}.cfg").read_text(encoding="utf-8")
    job = tlc.Job(folder, module, f"{cfg}\nPROPERTY {BASE}Spec", timeout_s=TIMEOUT_S["full"])
    result = memory.run_tlc(formulas.add_base(job, old_folder, cfg, ["Spec"]))
    if result.verdict != HOLDS:
        yield _weakening(page, result, "today's version allows a run that the old one forbids")


def _weakening(name: str, result: TlcResult, reason: str) -> Weakening:
    if result.verdict != VIOLATED:
        return Weakening(name, f"TLC cannot check its old version against today's modules ({result.reason})")
    run: list[dict[str, Any]] = [
        {"step": number, "action": step.action, "what changes": "; ".join(values.changes(before.state, step.state))}
        for number, (before, step) in enumerate(zip(result.trace, result.trace[1:], strict=False), 1)
    ]
    run += [{"step": "", "action": result.ending, "what changes": ""}] if result.ending else []
    return Weakening(name, reason, run)


def _check_predicates(config: Config, protocol: Protocol, old_root: Path, names: Sequence[str]) -> Iterator[Weakening]:
    """Search today's model with the base revision's predicates."""
    if spaces.left_to_tlc(config):
        return
    try:
        parts = replace(protocol.load(), properties=_import_base(old_root, protocol.spec_file))
        found = spaces.explore(formulas.checking(config, names), protocol=replace(protocol, load=lambda: parts))
    except Exception as error:  # The old code may use anything that today's model no longer has.
        reason = f"its old predicate cannot check today's model ({type(error).__name__}: {error})"
        yield from (Weakening(name, reason) for name in names)
        return
    for name in names:
        if name in found.runs:
            reason = f"today's model violates its old predicate in `{config.name}`"
            yield Weakening(name, reason, found.model.rows(found.runs[name]))
        elif not found.complete:
            yield Weakening(name, f"the search of `{config.name}` with its old predicate has reached its limit")


@cache
def _import_base(old_root: Path, file: str) -> Any:
    """Import a file of the base revision's ``spec/``. It gets that revision's other predicates, and today's models."""
    package = f"base_spec_{abs(hash(old_root))}"
    if package not in sys.modules:
        folder = shutil.copytree(old_root / "spec", old_root / package)
        for path in folder.rglob("*.py"):
            path.write_bytes(path.read_bytes().replace(b"from rallypoint.spec", f"from {package}".encode()))
        sys.modules[package] = ModuleType(package)
        sys.modules[package].__path__ = [str(folder)]
    return importlib.import_module(module_name(file).replace("rallypoint.spec", package))
