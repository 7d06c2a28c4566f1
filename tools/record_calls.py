"""``python -m tools.record_calls`` rewrites ``tests/calls.json``: which functions each file of quick tests calls.

``rallypoint review`` chooses its tests by that file. Recording takes about ten minutes.

The tests run in a copy of the clone, whose cached bytecode has a probe in each function. A probe sets a byte of a
memory-mapped file, so it also counts in a thread, in a fork, and in a program that a test starts and then kills.
"""

from __future__ import annotations

import argparse
import ast
import marshal
import multiprocessing
import os
import re
import shutil
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from importlib import import_module
from importlib.util import MAGIC_NUMBER, cache_from_source
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
FOLDERS = ("model/", "spec/", "tla/", "impl/", "rallypoint/")
FILE_TIMEOUT_S = 900
NO_TESTS_COLLECTED = 5  # This is pytest's exit code.
_WHOLLY_CI = re.compile(r"^pytestmark = \[?pytest\.mark\.ci\b", re.M)
_MAP_PROBES = """\
import builtins, mmap
if not hasattr(builtins, "__probes__"):
    with open({file!r}, "r+b") as file:
        builtins.__probes__ = mmap.mmap(file.fileno(), 0)
"""


def add_probes(root: Path, files: Sequence[str], probes: Path) -> list[tuple[str, str]]:
    """Write the bytecode of these files with probes, and return the file and the function for each byte of the map."""
    functions: list[tuple[str, str]] = []
    for file in files:
        path = root / file
        tree = ast.parse(path.read_bytes(), path)
        for name, function in _functions(tree.body):
            _prepend(function, f"__probes__[{len(functions)}] = 1")
            functions.append((file, name))
        _prepend(tree, f"exec({_MAP_PROBES.format(file=str(probes))!r}, {{}})")
        header = MAGIC_NUMBER + struct.pack("<III", 0, int(path.stat().st_mtime), path.stat().st_size)  # See PEP 552.
        cached = Path(cache_from_source(str(path)))
        cached.parent.mkdir(exist_ok=True)
        cached.write_bytes(header + marshal.dumps(compile(tree, path, "exec", dont_inherit=True)))
    probes.write_bytes(bytes(len(functions)))
    return functions


def _functions(body: Sequence[ast.stmt], prefix: str = "") -> Iterator[tuple[str, ast.FunctionDef]]:
    for node in body:
        if isinstance(node, ast.FunctionDef):
            yield prefix + node.name, node
        elif isinstance(node, ast.ClassDef):
            yield from _functions(node.body, f"{prefix}{node.name}.")


def _prepend(parent: ast.Module | ast.FunctionDef, code: str) -> None:
    """Insert a statement behind the docstring and the imports from ``__future__``."""
    [statement] = ast.parse(code).body
    ast.increment_lineno(statement, getattr(parent, "lineno", 1) - 1)
    futures = sum(isinstance(node, ast.ImportFrom) and node.module == "__future__" for node in parent.body)
    parent.body.insert(futures + (ast.get_docstring(parent) is not None), statement)


def _run_pytest(root: Path, test_file: str) -> None:
    os.chdir(root)
    os.environ["PYTHONPATH"] = sys.path[0] = str(root)
    sys.modules.pop("tools", None)
    with open(os.devnull, "wb") as nowhere:
        os.dup2(nowhere.fileno(), sys.stdout.fileno())
    options = ["-m", "not ci and not slow", "--timeout=300", f"--basetemp={root.parent / 'tmp'}"]
    sys.exit(import_module("pytest").main([*options, test_file]))


def _record(root: Path, test_file: str, probes: Path) -> list[int]:
    """Return the numbers of the probes that the quick tests of a file reach. A fork keeps other files' caches out."""
    if _WHOLLY_CI.search((root / test_file).read_text(encoding="utf-8")):
        return []
    size = probes.stat().st_size
    probes.unlink()  # A process that an earlier file has left behind keeps the old map.
    probes.write_bytes(bytes(size))
    child = multiprocessing.get_context("fork").Process(target=_run_pytest, args=(root, test_file))
    child.start()
    child.join(FILE_TIMEOUT_S)
    child.kill()
    if child.exitcode == NO_TESTS_COLLECTED:
        return []
    print(test_file + (": it has failed, so calls may be missing" if child.exitcode != 0 else ""), flush=True)
    return [number for number, is_set in enumerate(probes.read_bytes()) if is_set]


def main() -> None:
    argparse.ArgumentParser(prog="python -m tools.record_calls", description=__doc__).parse_args()
    listed = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT, text=True, timeout=60)
    files = sorted(file for file in listed.splitlines() if os.path.lexists(ROOT / file))
    sources = [file for file in files if file.startswith(FOLDERS) and file.endswith(".py")]
    tests = [file for file in files if file.startswith("tests/") and Path(file).match("test_*.py")]
    os.environ.update(TORCH_DEVICE_BACKEND_AUTOLOAD="0", TORCH_CPP_LOG_LEVEL="FATAL")
    for module in ("pytest", "torch"):  # The forks share these. torchrun's modules would import rallypoint too early.
        import_module(module)
    with tempfile.TemporaryDirectory(prefix="rallypoint-calls-") as folder:
        root, probes = Path(folder, "clone"), Path(folder, "probes")
        for file in files:
            (root / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / file, root / file, follow_symlinks=False)
        (root / ".venv").symlink_to(sys.prefix)
        functions = add_probes(root, sources, probes)
        callers: dict[tuple[str, str], set[str]] = {function: set() for function in functions}
        for test in tests:
            for number in _record(root, test, probes):
                callers[functions[number]].add(test)
        from tools.review import call_map

        (ROOT / call_map.FILE).write_text(call_map.to_text(root, tests, sources, callers), encoding="utf-8")


if __name__ == "__main__":
    main()
