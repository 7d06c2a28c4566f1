"""The first screen of a review: the verdict, and what no check can decide for the reviewer."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rallypoint.cli.check.rows import Row
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.tla.tools.manifest import Config
from tools.review import beyond, requirements
from tools.review.cautions import MAX_NAMES_SHOWN, list_some
from tools.review.document import Block, Bullets, Heading, run_table
from tools.review.lines import format_ranges
from tools.review.results import Results

if TYPE_CHECKING:
    from tools.review.since import ChangeReview


def decision_blocks(review: ChangeReview) -> Iterator[Block]:
    yield from _promise_blocks(review.results)
    if resized := list(_describe_sizes(review)):
        yield from (Heading("Changed numbers of states"), Bullets(resized))
    if review.edited_clauses:
        yield Heading("New and reworded clauses")
        yield Bullets([_describe_clause(edited, review) for edited in review.edited_clauses])
    checked = [
        *_describe_properties(review),
        *(_describe_config(config, review) for config in review.new_configs),
        *(_describe_constant(constant, review) for constant in review.new_constants),
    ]
    if checked:
        yield from (Heading("Properties, configurations and constants"), Bullets(checked))
    if review.warnings:
        yield from (Heading("Warnings"), Bullets(review.warnings))


def _promise_blocks(results: Results) -> Iterator[Block]:
    if not results.weakenings:
        return
    yield Heading("Weaker promises")
    yield Bullets(
        [f"`{it.name}`{' (accepted)' * (it.name in results.accepted)}: {it.reason}." for it in results.weakenings]
    )
    if names := dict.fromkeys(it.name for it in results.weakenings if it.name not in results.accepted):
        yield f"If that is intended, review again with `{' '.join(f'--accept {name}' for name in names)}`."
    for weakening in results.weakenings:
        if weakening.run is not None:
            yield from (f"This run breaks the base revision's `{weakening.name}`:", run_table(weakening.run))


def _describe_sizes(review: ChangeReview) -> Iterator[str]:
    """Yield a line for each protocol with a resized graph. Today's numbers come from a search, or else the manifest."""
    for impact in review.impacts:
        old, resized, unsearched = {config.name: config.counts for config in impact.old_configs}, [], 0
        for config in impact.configs:
            before, found = old.get(config.name), review.results.searches.get(config.name)
            after = found if found and found.complete and not config.expected.property else config.counts
            if not (before and before.states and before.edges and after.states and after.edges):
                continue
            if before.states != after.states:
                resized.append(f"`{config.name}` {before.states:,} -> {after.states:,}")
            elif before.edges != after.edges:
                resized.append(f"`{config.name}` {before.edges:,} -> {after.edges:,} edges")
            elif after is not found:
                unsearched += 1
        if resized:
            others = f" The numbers of {unsearched} others come only from the manifest." if unsearched else ""
            yield f"{impact.protocol.title}: {'; '.join(resized)}.{others}"


def _worst(rows: Sequence[Row]) -> str:
    verdicts = {row.verdict for row in rows}
    return next((it for it in (VIOLATED, HARNESS_FAILED, NOT_CHECKED, HOLDS) if it in verdicts), NOT_CHECKED)


def _describe_clause(edited: requirements.EditedClause, review: ChangeReview) -> str:
    clause, before = edited.clause, edited.before
    row = review.results.of_clauses[clause.id]
    lines = [f"{clause.id} ({'reworded' if before else 'new'}): {clause.statement}"]
    if before and before.statement != clause.statement:
        lines.append(f"Before: {before.statement}")
    properties = f" for {list_some(clause.properties)}" if clause.properties else ""
    lines.append(f"Verdict{properties}: {row.verdict} ({row.detail or row.size}).")
    edited_properties = {name for it in review.impacts if it.protocol == clause.protocol for name in it.properties}
    if edited_properties.isdisjoint(clause.properties) and set(review.edited_tests).isdisjoint(clause.tests):
        lines.append("None of its properties and tests has changed, so make sure that they state this sentence.")
        invariants = clause.protocol.properties.INVARIANTS
        meanings = ((name, invariants[name].__doc__) for name in clause.properties if name in invariants)
        lines += [f"`{name}` says: {text.splitlines()[0]}" for name, text in meanings if text]
    return "\n  ".join(lines)


def _describe_properties(review: ChangeReview) -> Iterator[str]:
    for impact in review.impacts:
        row = review.results.of_premises.get(impact.protocol)
        reached = {HOLDS: "Each case of their premises is reached", VIOLATED: "A property holds vacuously"}
        names = [f"`{name}` ({'new' if name in impact.new_properties else 'changed'})" for name in impact.properties]
        premises = reached.get(row.verdict if row else NOT_CHECKED, "Their premises are not checked")
        if names:
            yield f"Properties: {', '.join(names)}. {premises}."


def _describe_config(config: Config, review: ChangeReview) -> str:
    verdict = _worst(review.results.of_configs[config.name])
    wanted = config.expected.property
    if verdict == HOLDS and wanted:
        verdict = f"violates `{wanted}`, as it must"
    elif verdict == HOLDS:
        names = config.properties or config.safety
        verdict = f"holds for {list_some(names) if len(names) <= MAX_NAMES_SHOWN else f'{len(names)} invariants'}"
    return f"New configuration `{config.name}`: {verdict}. {config.about}"


def _describe_constant(constant: beyond.NewConstant, review: ChangeReview) -> str:
    results, protocol, name = review.results, constant.impact.protocol, constant.name
    searched = [it.config for it in results.searches.values() if it and it.complete and it.model.protocol == protocol]
    compared = [config for config in results.tlc_runs if config in searched]
    sample = results.samples.get(protocol.name)
    values: dict[str, list[object]] = {
        "TLC and the model": [config.constants.get(name) for config in compared],
        "liveness": [config.constants.get(name) for config in searched if config.properties],
        "random walks": list(sample.values.get(name, ())) if sample else [],
    }
    where = "; ".join(f"{kind}: {_spell(found) or 'none'}" for kind, found in values.items())
    return f"New constant `{name}`, by default {constant.default}. Checked values for {where}."


def _spell(values: Sequence[object]) -> str:
    numbers = sorted({value for value in values if type(value) is int})
    return format_ranges(numbers) or ", ".join(sorted({str(value) for value in values if value is not None}))
