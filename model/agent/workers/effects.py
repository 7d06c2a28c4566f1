"""What a script can do without changing anything in its process that a later import could notice.

These lists name what is known to be harmless. Whatever is missing from them only costs time at a restart.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Collection, Iterator

ENVIRONMENT = "os.environ"
VARIABLE_READERS = ("os.getenv", "os.environ.get")
HARMLESS_NAMES = """
    builtins.bool builtins.dict builtins.float builtins.frozenset builtins.int builtins.isinstance builtins.len
    builtins.list builtins.print builtins.repr builtins.set builtins.str builtins.tuple
    builtins.classmethod builtins.property builtins.staticmethod builtins.Exception builtins.RuntimeError
    abc argparse collections dataclasses datetime enum json math pathlib typing
    contextlib.contextmanager functools.cache functools.lru_cache re.compile socket.gethostname
    os.fsync os.getcwd os.getpid os.makedirs os.path sys.exit sys.stderr.write sys.stdout.write
    time.monotonic time.perf_counter time.sleep time.time
"""
"""Callables of the standard library, and modules that have only such callables."""
DATA_NAMES = """
    builtins.bytes builtins.object os.name os.pathsep os.sep sys.argv sys.executable sys.modules sys.platform
    sys.stderr sys.stdout sys.version_info
"""
"""Values of the standard library that do nothing if they are called. So do its constants, which are in capitals."""
METHOD_NAMES = """
    endswith format get join lower partition split startswith strip upper
    absolute exists is_dir is_file mkdir resolve with_name close flush write add_argument parse_args parse_known_args
"""
HARMLESS_METHODS = frozenset(METHOD_NAMES.split())
"""Methods of strings, paths, logs and argument parsers."""
DYNAMIC_BUILTINS = ("__import__", "delattr", "eval", "exec", "getattr", "globals", "setattr", "vars")
PLAIN_LIBRARIES = ("numpy", "rallypoint", "torch")
"""Their functions neither patch torch nor set its variables."""


def is_harmless(name: str) -> bool:
    return any(f"{name}.".startswith(f"{harmless}.") for harmless in HARMLESS_NAMES.split())


def is_harmless_argument(name: str) -> bool:
    """Whoever gets an argument may call it, as a parser does with the ``type`` of an option."""
    return is_harmless(name) or name in DATA_NAMES.split() or name.rpartition(".")[2].isupper()


def may_prepare_imports(script: ast.Module, loaded: Collection[str]) -> bool:
    """Might any part of this script set a variable, patch a module, or run other code that does?

    ``loaded`` are the modules of libraries that its beginning has imported.
    """
    origins: dict[str, set[str]] = {}
    for bound, module, origin in _list_imports(script):
        top = module.partition(".")[0]
        if bound == "*" or module not in loaded or not (top in PLAIN_LIBRARIES or top in sys.stdlib_module_names):
            return True
        origins.setdefault(bound, set()).add(origin)
    return _may_prepare(script, origins)


def _list_imports(tree: ast.Module) -> Iterator[tuple[str, str, str]]:
    """Yield the name that each import binds, the module that it imports, and the full name of what is bound."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                top = alias.name.partition(".")[0]
                yield alias.asname or top, alias.name, alias.name if alias.asname else top
        elif isinstance(node, ast.ImportFrom):
            module = "." * node.level + (node.module or "")
            for alias in node.names:
                yield alias.asname or alias.name, module, f"{module}.{alias.name}"


def _may_prepare(node: ast.AST, origins: dict[str, set[str]]) -> bool:
    if isinstance(node, ast.Name) and node.id in DYNAMIC_BUILTINS:
        return True
    if isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load):
        return ast.unparse(node.value) != "self"
    reference = node.value if isinstance(node, ast.Subscript) else node
    if isinstance(reference, ast.Name | ast.Attribute):
        root, *attributes = ast.unparse(reference).split(".")
        if root in origins and all(map(str.isidentifier, attributes)):
            names = {".".join([origin, *attributes]) for origin in origins[root]}
            if not isinstance(node, ast.Subscript):
                return not all(map(_is_plain, names))
            is_plain = all(name == ENVIRONMENT or _is_plain(name) for name in names)
            return not is_plain or not isinstance(node.ctx, ast.Load) or _may_prepare(node.slice, origins)
    return any(_may_prepare(child, origins) for child in ast.iter_child_nodes(node))


def _is_plain(name: str) -> bool:
    return name.partition(".")[0] in PLAIN_LIBRARIES or name in VARIABLE_READERS or is_harmless(name)
