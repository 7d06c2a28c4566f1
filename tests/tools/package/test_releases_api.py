"""Programs written against a release keep working: its modules, names, arguments and command options are all there."""

import ast
import importlib
import inspect
import re
import subprocess
import sys
from pathlib import Path

import pytest

from rallypoint.cli.main import rallypoint

ROOT = Path(__file__).parents[3]
OFFERED = re.findall(r"^\| `(rallypoint\.[\w.]+)` \|", (ROOT / "docs/reference/python_api.md").read_text(), re.M)
FORMERLY_OFFERED = (
    "impl.torchrun",
    "model.rules",
    "model.system",
    "tla.manifest",
    "tla.tools.manifest",
    "cli.shared.steps",
)
PUBLIC = [*OFFERED, *(f"rallypoint.{name}" for name in FORMERLY_OFFERED)]
SHIPPED = ("model", "impl", "spec", "tla", "cli", "tests/live", "tests/defects", "tests/npu")
WITHOUT_SUCCESSOR = {
    "rallypoint.cli.matrix": {"LIVE"},
    "rallypoint.defects.runner": {"serve"},
    "rallypoint.live.torchrun_worker": {"PLACE", "NODE", "DEVICE"},
}
"""Undocumented names by which the harness talked to its own child processes."""
REMOVED_PACKAGE = "rallypoint.live.machine"
"""The undocumented state machine for bare handlers, whose work rallypoint.testing does. Its schedules still run."""


def git(*arguments):
    done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip("not checked: this clone does not have the releases")
    return done.stdout


def modules_of(release):
    for file in git("ls-tree", "-r", "--name-only", release, *SHIPPED).split():
        if file.endswith(".py") and "/tests/" not in file:
            name = file.removeprefix("tests/").removesuffix(".py").removesuffix("/__init__").replace("/", ".")
            yield f"rallypoint.{name}", git("show", f"{release}:{file}")


def lost_arguments(old, new):
    parameters = [it for it in inspect.signature(new).parameters.values() if it.name not in ("self", "cls")]
    if any(it.kind == it.VAR_KEYWORD for it in parameters):
        return False
    names, by_position = [it.name for it in parameters], old.args.posonlyargs + old.args.args
    positional = [it.arg for it in by_position if it.arg not in ("self", "cls")]
    known = {*positional, *(it.arg for it in old.args.kwonlyargs)}
    required = {it.name for it in parameters if it.default is it.empty and it.kind != it.VAR_POSITIONAL}
    return names[: len(positional)] != positional or not required <= known <= set(names)


def breaks(tree, owner, where, constants):
    for node in tree.body:
        names = [node.name] if isinstance(node, ast.ClassDef | ast.FunctionDef) else []
        if constants and isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(tree, ast.Module):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            names = [
                it.id for target in targets for it in getattr(target, "elts", [target]) if isinstance(it, ast.Name)
            ]
        if "__all__" in names:
            names = ast.literal_eval(node.value)
        for name in (name for name in names if name == "__init__" or not name.startswith("_")):
            if name in WITHOUT_SUCCESSOR.get(where, ()):
                continue
            if not hasattr(owner, name):
                yield f"{where}.{name} is gone"
            elif isinstance(node, ast.ClassDef):
                yield from breaks(node, getattr(owner, name), f"{where}.{name}", constants)
            elif isinstance(node, ast.FunctionDef) and inspect.isfunction(new := getattr(owner, name)):
                node.args.args = [it for it in node.args.args if it.arg != "draw"]  # hypothesis supplies this one.
                yield from [f"{where}.{name} has other arguments"] * lost_arguments(node, new)


@pytest.mark.ci
@pytest.mark.parametrize("release", ["fe4b8a2", "1e64590", "cf02cc5"])
def test_names_and_arguments_are_kept(release):
    """This holds for the public API, and of 1e64590 for every name without an underscore."""
    everything = release == "1e64590"
    kept = [(name, text) for name, text in modules_of(release) if everything or name in PUBLIC]
    kept = [(name, text) for name, text in kept if not name.startswith(REMOVED_PACKAGE)]
    assert len(kept) >= 10
    found = (breaks(ast.parse(text), importlib.import_module(name), name, everything) for name, text in kept)
    assert not (broken := [problem for problems in found for problem in problems]), "\n".join(broken)


@pytest.mark.ci
@pytest.mark.parametrize("release", ["fe4b8a2", "1e64590", "cf02cc5"])
def test_commands_keep_their_options(release):
    texts = "".join(text for name, text in modules_of(release) if name.startswith("rallypoint.cli."))
    commands = [
        found for found in re.findall(r'@click.command\("(\w+)"(.*?)\ndef ', texts, re.S) if found[0] != "matrix"
    ]
    assert len(commands) >= 10
    for name, decorators in commands:
        options = {option for parameter in rallypoint.get_command(None, name).params for option in parameter.opts}
        assert set(re.findall(r'"(--[\w-]+)"', decorators)) <= options, name


def test_a_break_is_noticed():
    old = ast.parse("def git(other): ...\ndef vanished(): ...")
    assert list(breaks(old, sys.modules[__name__], "m", True)) == ["m.git has other arguments", "m.vanished is gone"]


@pytest.mark.ci
def test_every_name_in_the_table_exists():
    for old, new in re.findall(r"^(\w\S+) (\S+)$", (ROOT / "rallypoint/compat/moved.txt").read_text(), re.M):
        module, _, name = old.partition(":")
        owner, _, member = name.partition(".")
        found = getattr(importlib.import_module(f"rallypoint.{module}"), owner or "__name__")
        assert not member or hasattr(found, member if ":" in new else new), old


def test_a_moved_module_is_the_same_object_and_still_runs():
    assert importlib.import_module("rallypoint.impl.retry") is importlib.import_module("rallypoint.impl.core.retry")
    command = [sys.executable, "-m", "rallypoint.tla.modules"]
    assert subprocess.run(command, capture_output=True, timeout=60, check=False).returncode == 0


def test_a_tool_still_runs_under_its_old_name_from_any_folder(tmp_path):
    command = [sys.executable, "-m", "rallypoint.cli.matrix", "--help"]
    assert "--versions" in subprocess.check_output(command, cwd=tmp_path, text=True, timeout=120)
