"""A user's cfg file: the command reports what TLC has checked, or it refuses the file and names the line."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from toys import SPECS, job

from rallypoint.cli.main import main
from rallypoint.model.errors import UnusableError
from rallypoint.tla import SPEC_DIR, find_file, find_files
from rallypoint.tla.tools.editor import select_in
from rallypoint.tla.tools.faults import with_budgets

HEAD = job(checked="INVARIANT InRange").cfg
Check = Callable[[str], tuple[int, str]]


@pytest.fixture
def check(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Check:
    """Run the command on the toy counter with this cfg file. Return the exit code, and what it has printed."""
    shutil.copy(SPECS / "Counter.tla", tmp_path)

    def run(cfg: str) -> tuple[int, str]:
        (tmp_path / "Counter.cfg").write_bytes(cfg.encode())
        code = main(["tlc", "Counter", "--spec-dir", str(tmp_path), "--workers", "1"])
        return code, " ".join("".join(capsys.readouterr()).split())

    return run


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("INVARIANT\N{NO-BREAK SPACE}BelowMax", "NO-BREAK SPACE"),
        ("\N{IDEOGRAPHIC SPACE}", "IDEOGRAPHIC SPACE"),
        ("INVARIANT NamedRight\N{FULLWIDTH COMMA}", "FULLWIDTH COMMA"),
        ("\N{ZERO WIDTH NO-BREAK SPACE}", "ZERO WIDTH NO-BREAK SPACE"),
        ("```", "GRAVE ACCENT"),
        ("CONSTANT Other == 1", "EQUALS SIGN"),
        ("-----", "HYPHEN-MINUS"),
        ("\f", "a control character"),
        ('"', "QUOTATION MARK"),
        ("INVARIANT NamedRight, BelowMax", "',' after INVARIANT"),
        ("(* one (* in another *)", "the comment is not closed"),
        ('CONSTANT "`"', "is the value of no constant"),
        ("CONSTANT Max = 1", "Max has a value already"),
    ],
)
def test_a_line_that_tlc_could_read_differently_is_refused(check: Check, line: str, cause: str) -> None:
    code, said = check(f"{HEAD}{line}\nINVARIANT BelowTwo\n")
    assert code == 2
    assert cause in said
    assert "Counter.cfg, line 6" in said


def test_a_property_under_symmetry_is_refused(check: Check) -> None:
    code, said = check(f"{HEAD}SYMMETRY Swapped\nPROPERTY ReachesMax\n")
    assert (code, "under SYMMETRY" in said) == (2, True)


@pytest.mark.ci
def test_an_invariant_among_the_properties_is_refused(check: Check) -> None:
    """It is false in the third state, but TLC would look only at the first."""
    code, said = check(f"{HEAD}PROPERTY NeverDown\nBelowTwo\n")
    assert (code, "write INVARIANT BelowTwo" in said) == (2, True)


@pytest.mark.ci
def test_a_file_from_windows_is_checked_to_its_end(check: Check) -> None:
    cfg = f"\N{BYTE ORDER MARK}{HEAD}\\* 注释 ` (*\nINVARIANT BelowTwo"
    code, said = check(cfg.replace("\n", "\r\n"))
    assert (code, "BelowTwo is violated" in said) == (1, True)


@pytest.mark.ci
def test_the_report_names_only_what_was_checked_and_where_the_search_was_cut(check: Check) -> None:
    code, said = check(f"{HEAD}(* (* off: *) INVARIANT BelowTwo *) NamedRight\nCONSTRAINT Small\n")
    assert code == 0
    assert "invariants checked (holds): InRange, NamedRight Counter: TLC has not searched beyond the constraint" in said


def test_tlc_gets_each_budget_that_the_report_claims(tmp_path: Path) -> None:
    """A cfg file may leave out a budget that has a default, and ``--faults`` must raise that one, too."""
    for module in find_files("*.tla"):
        shutil.copy(module, tmp_path)
    cfg = (SPEC_DIR / "MCCrash.cfg").read_text()
    (tmp_path / "MCCrash.cfg").write_text(cfg.replace("CONSTANT LostRuns = 0", r"\* CONSTANT LostRuns = 0"))
    [config] = select_in(tmp_path, [], ["MCCrash"])
    assert {"CONSTANT LostRuns = 2", "CONSTANT Crashes = 2"} <= set(with_budgets(config, 2).job().cfg.splitlines())
    with pytest.raises(UnusableError, match="Others cannot be changed"):
        replace(config, constants={"Others": 2}).job()


@pytest.mark.parametrize("name", ["MCCrash", "MCCrash.cfg", "MCCrash.tla"])
def test_our_copy_is_not_checked_in_place_of_a_file_in_the_current_folder(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copy(SPEC_DIR / "MCCrash.cfg", tmp_path)
    assert main(["tlc", name]) == 2
    assert "add --spec-dir ." in capsys.readouterr().err


def test_writing_into_a_copy_of_our_folders_hides_no_edited_module(tmp_path: Path) -> None:
    (tmp_path / "agent").mkdir()
    (tmp_path / "agent" / "Job.tla").write_text((SPEC_DIR / "agent" / "Job.tla").read_text() + "edited")
    assert main(["tlc", "job-crash", "--write", str(tmp_path)]) == 0
    assert find_file("Job.tla", tmp_path).read_text().endswith("edited")
    assert (tmp_path / "agent" / "MCJobCrash.cfg").is_file(), "plain TLC needs the files beside their module"
