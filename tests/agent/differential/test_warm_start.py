"""A warm worker sees and prints what a cold one does, for generated scripts and libraries.

The libraries patch each other, warn, and read and set variables, also in native code. The scripts do the same between
their imports, partly in modules of their own and on only some ranks. A few lines stand for torch.
"""

import os
import sys
import textwrap
from contextlib import closing
from typing import NamedTuple

import pytest
from driver_contracts.preload import keep_spare, run_worker, wait_for_imports
from hypothesis import example, given, settings
from hypothesis import strategies as st
from isolated_tests import await_that, in_own_process, read_file, write_file
from samples import sized

from rallypoint.impl.agent.workers.hooks import WorkerHooks, startup_path
from rallypoint.impl.agent.workers.spares import Command, Spares
from rallypoint.impl.core.options import parse_options

pytestmark = pytest.mark.ci

TORCH = "import os\nbackend, THREADS = 'cpu', os.getenv('SETTING')\n"
LIBRARY = "import ctypes, os, sys, warnings, torch\nseen = []\n"
NATIVE = "getenv = ctypes.CDLL(None).getenv; getenv.restype = ctypes.c_char_p"
LIBRARY_STATEMENTS = {
    "looks at torch": "seen.append(torch.backend)",
    "patches torch": "torch.backend = __name__",
    "reads the rank": "seen.append(os.getenv('RANK'))",
    "reads a variable": "seen.append(os.getenv('SETTING'))",
    "reads a variable natively": f"{NATIVE}; seen.append(getenv(b'SETTING'))",
    "sets a variable": "os.environ['SETTING'] = __name__",
    "sets the world size": "os.environ['WORLD_SIZE'] = '1'",
    "copies the environment": "copy = dict(os.environ); seen.append(copy['RANK'])",
    "warns": "warnings.warn(__name__)",
    "warns its importer": "warnings.warn(__name__, DeprecationWarning, stacklevel=2)",
    "shows warnings by rank": "warnings.showwarning = lambda text, *_: print(os.getenv('RANK'), text, file=sys.stderr)",
    "prints": "print(__name__)",
    "looks for the script": "seen.append(getattr(sys.modules['__main__'], '__file__', None))",
    "imports the user's module": "try: import patching\nexcept ImportError: pass",
    "extends the path": "sys.path.insert(0, 'vendored')",
}
SCRIPT_STATEMENTS = {
    "takes a name": "from torch import backend; seen.append(backend)",
    "keeps a name": "from torch import backend as kept",
    "keeps a variable": "kept = os.environ.get('SETTING')",
    "keeps the rank": "rank = int(os.environ['RANK'])",
    "imports torch": "import torch",
    "patches torch": "import torch; torch.backend = 'script'",
    "patches torch in a function": "def patch():\n    import torch\n    setattr(torch, 'backend', 'function')\npatch()",
    "sets a variable": "os.environ['SETTING'] = 'script'",
    "sets a variable by another name": "variables = os.environ; variables.setdefault('SETTING', 'default')",
    "sets a variable natively": "os.putenv('SETTING', 'native')",
    "filters warnings": "warnings.simplefilter('ignore')",
    "imports its patches": "import patching",
    "imports its helpers": "import helpers",
    "extends the path": "sys.path.insert(0, 'vendored')",
}
OWN_MODULES = {
    "job/patching.py": "import torch\ntorch.backend = 'own'\n",
    "job/helpers.py": "import os, second\nRANK = os.getenv('RANK')\ndef helper(): ...\n",
    "vendored/third.py": "seen = ['vendored']\n",
}
BLOCKS = {
    "always": "if True:\n{}",
    "on rank 0": "if os.environ['RANK'] == '0':\n{}",
    "on other ranks": "if int(os.environ['RANK']):\n{}",
    "without the variable": "if 'SETTING' not in os.environ:\n{}",
    "if it can": "try:\n{}\nexcept ImportError:\n    pass",
}
NAMES = ("first", "second", "third")
BEGINNING = f"import os, sys, warnings\nearly, seen, kept = [it for it in {NAMES} if it in sys.modules], [], None\n"
REPORT = f"""
libraries = [(name, module.seen) for name, module in sys.modules.items() if name in {NAMES}]
torch = sys.modules.get("torch") if libraries else None
state = [libraries, torch and (torch.backend, torch.THREADS), seen, kept, sorted(os.environ.items()), sys.path]
print((early, [repr(state)]))
"""


class Program(NamedTuple):
    libraries: list[list[str]]
    """What each of ``NAMES`` does when it is imported."""
    script: list[tuple[str, str]]
    """Each statement, which may be the name of a library to import, with the kind of its block."""


def plainly(*statements):
    return [(statement, "always") for statement in statements]


libraries = st.lists(st.sampled_from(list(LIBRARY_STATEMENTS)), max_size=3)
blocks = st.just("always") | st.sampled_from(list(BLOCKS))
interludes = st.lists(st.tuples(st.sampled_from(list(SCRIPT_STATEMENTS)), blocks), max_size=1)


@st.composite
def programs(draw):
    script = [each for name in draw(st.permutations(NAMES)) for each in [*draw(interludes), (name, draw(blocks))]]
    return Program([draw(libraries) for _ in NAMES], script)


def install(program):
    os.environ["PYTHONPATH"] = os.path.abspath("site-packages")
    write_file("site-packages/torch/__init__.py", TORCH)
    write_file("site-packages/torch/_dynamo.py", "")
    for path, text in OWN_MODULES.items():
        write_file(path, text)
    for name, statements in zip(NAMES, program.libraries, strict=True):
        write_file(f"site-packages/{name}.py", LIBRARY + "\n".join(LIBRARY_STATEMENTS[it] for it in statements))
    texts = ((SCRIPT_STATEMENTS.get(it, f"import {it}"), block) for it, block in program.script)
    body = "\n".join(BLOCKS[block].format(textwrap.indent(text, "    ")) for text, block in texts)
    write_file("job/train.py", BEGINNING + body + REPORT)


def compare_starts(program):
    """Return the libraries that were preloaded."""
    install(program)
    words = (sys.executable, "-u", "job/train.py")
    modules = parse_options({"preload": "true"}, "c10d").preload
    with closing(Spares(modules, [Command(words, {"LOCAL_RANK": "0"})])) as spares:
        spares.refill()
        warm = run_worker(words, spares)
    assert warm.behaviour == run_worker(words).behaviour, read_file("job/train.py")
    return warm.preloaded


@settings(max_examples=min(sized(ci=4, slow=40), settings().max_examples))
@given(programs())
@example(Program([["reads the rank", "patches torch"], ["looks at torch"], []], plainly(*NAMES)))
@example(Program([["reads a variable natively"], [], []], plainly("sets a variable natively", *NAMES)))
@example(Program([["looks at torch"], [], []], [("patches torch", "on other ranks"), *plainly(*NAMES)]))
@example(Program([["patches torch"], [], []], plainly("keeps a name", *NAMES)))
@example(Program([["sets a variable"], [], []], plainly("keeps a variable", *NAMES)))
@example(Program([["sets the world size"], [], []], plainly(*NAMES)))
@example(Program([["extends the path"], [], []], plainly(*NAMES)))
@example(Program([["looks for the script"], [], []], plainly(*NAMES)))
@in_own_process
def test_a_warm_start_equals_a_cold_one(program):
    compare_starts(program)


@pytest.mark.parametrize(
    ("first", "second", "interlude", "expected"),
    [
        (["patches torch", "sets a variable"], ["looks at torch", "reads a variable natively"], "keeps the rank", 3),
        (["shows warnings by rank", "warns", "prints"], ["warns its importer"], "imports its helpers", 3),
        (["prints"], ["reads the rank"], "imports torch", 1),
        (["prints"], ["imports the user's module"], "imports torch", 1),
        ([], [], "imports its patches", 1),
        ([], [], "sets a variable", 1),
    ],
)
@in_own_process
def test_preloading_goes_on_until_the_first_doubt(first, second, interlude, expected):
    program = Program([first, second, []], plainly("first", interlude, "second", "third"))
    assert compare_starts(program) == list(NAMES[:expected])


@in_own_process
def test_a_warm_worker_is_watched_during_the_exit_handlers_of_its_libraries():
    """In such a handler, ``multiprocessing`` waits for a child that may be saving."""
    install(Program([[], [], []], plainly("first")))
    handler = "lambda: (open('exits', 'w').close(), time.sleep(300))"
    write_file("site-packages/first.py", f"import atexit, time\nseen = []\natexit.register({handler})")
    words = (sys.executable, "-u", "job/train.py")
    with closing(WorkerHooks()) as hooks, keep_spare(words, "first") as spares, open("out", "wb") as out:
        wait_for_imports()
        environment = {**os.environ, **hooks.environment(0), "RANK": "0", "PYTHONPATH": startup_path()}
        worker = spares.take(0, words, environment, [out.fileno()] * 2)
        try:
            await_that(lambda: os.path.exists("exits"))
            assert read_file("out").startswith("(['first']")
            assert not hooks.read_status()[0].is_exiting
        finally:
            worker.kill()
