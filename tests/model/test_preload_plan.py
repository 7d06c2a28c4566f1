"""Tests which imports of a script ``preload=true`` may run in advance."""

import sys
from pathlib import Path

import pytest

from rallypoint.impl.agent.workers.spares import plan_script
from rallypoint.model.agent.workers.imports import COMPILER, Source, plan_imports

EXAMPLES = Path(__file__).parents[2] / "examples"
OWN = {
    "helpers": "import os, inner\nRANK = int(os.getenv('RANK', 0))\ndef helper(): ...",
    "patches": "import inner\ninner.backend = 'npu'",
    "package": "from . import part",
    "package.part": "import inner",
}
PARSE_WITH_CHOOSE = "parser = argparse.ArgumentParser(); parser.add_argument('-g', action=Choose); parser.parse_args()"


def find_own(module):
    path = "package/__init__.py" if module == "package" else f"{module}.py"
    return Source(path, OWN[module].encode()) if module in OWN else None


def plan(script):
    return plan_imports("", Source("train.py", script.encode()), find_own, {"RANK": None, "MODE": "npu"})


def list_libraries(planned):
    modules = dict.fromkeys(each.module for each in planned.imports)
    return [module for module in modules if module.partition(".")[0] not in sys.stdlib_module_names]


@pytest.mark.parametrize(
    ("statement", "imported"),
    [
        ("'''A docstring.'''", []),
        ("RANK, HOME = int(os.environ['RANK']), os.path.join(os.getenv('HOME', '.'), 'runs')", []),
        ("def unused():\n    os.environ['A'] = '1'\n    import other", []),
        ("from dataclasses import dataclass\n@dataclass(frozen=True)\nclass Options:\n    steps: int = 1", []),
        ("import argparse\nparser = argparse.ArgumentParser()\nparser.add_argument('-n')\nparser.parse_args()", []),
        ("from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    import other", []),
        ("if os.environ['RANK'] == '0':\n    print('starting')", []),
        (
            "if os.getenv('MODE') == 'npu' and 'OTHER' not in os.environ:\n    import inner",
            ["inner"],
        ),
        ("try:\n    import inner\nexcept ImportError:\n    import other", ["inner"]),
        ("def main():\n    import inner\nif __name__ == '__main__':\n    main()", ["inner"]),
        ("from helpers import RANK, helper\nhelper()", ["inner"]),
        ("import package", ["inner"]),
        ("import enum, sys\nclass Mode(enum.Enum): READ = os.O_RDONLY\nprint(sys.argv, file=sys.stderr)", []),
    ],
)
def test_preloading_passes_over_what_no_import_can_notice(statement, imported):
    planned = plan(f"import os, first\n{statement}\nimport last\nlast.train()")
    assert list_libraries(planned) == ["first", *imported, "last"]


@pytest.mark.parametrize(
    "statement",
    [
        "os.environ['OMP_NUM_THREADS'] = '1'",
        "del os.environ['MODE']",
        "os.environ |= {'A': '1'}",
        "variables = os.environ; variables.update(A='1')",
        "def change(variables): variables.clear()\nchange(os.environ)",
        "from os import putenv as print; print('A', '1')",
        "if os.environ['RANK'] == '3': os.putenv('A', '1')",
        "if os.environ['RANK'] == '3': import other",
        "if os.environ['RANK'] == '3': print = os.putenv\nprint('A', '1')",
        "def load(): import other\nos.environ['RANK'] == '3' and load()",
        "def load():\n    if os.getenv('RANK'): return\n    import other\nload()",
        "def load():\n    import other\n    yield\nload()",
        "try:\n    os.environ['A']\n    import other\nexcept KeyError: pass",
        "first.backend = 'npu'",
        "first.enable()",
        "lazy = first.Trainer",
        "def train(model: first.Model): ...",
        "class Model(first.Module): ...",
        "@first.register\ndef model(): ...",
        "import sys; sys.path.insert(0, 'vendored')",
        "import sys; backend = sys.modules['first'].backend",
        "import warnings; warnings.simplefilter('error')",
        "import ctypes; ctypes.CDLL(None).setenv(b'A', b'1', 1)",
        "with open('settings.json', 'w') as file: file.write('{}')",
        "from first import *",
        "import argparse\np = argparse.ArgumentParser()\np.add_argument('-C', type=os.chdir)\np.parse_args()",
        "import enum\nclass Device(enum.Enum):\n    NPU = 1\n    def __init__(self, _): os.putenv('A', '1')",
        "def forever(): forever()\nforever()",
        "class Options:\n    @staticmethod\n    def parse_args(): os.putenv('A', '1')\nOptions.parse_args()",
        "import argparse\nclass Choose(argparse.Action):\n    def __call__(*_): os.putenv('A', '1')\n"
        + PARSE_WITH_CHOOSE,
        "import argparse, functools\n@functools.cache\ndef Choose(**_): os.putenv('A', '1')\n" + PARSE_WITH_CHOOSE,
    ],
)
def test_preloading_ends_at_whatever_a_later_import_might_notice(statement):
    planned = plan(f"import os, first\n{statement}\nimport last")
    assert list_libraries(planned) == ["first"]
    assert "train.py:" in planned.end


def test_the_end_is_reported_in_the_module_where_it_lies():
    planned = plan("import first, patches, last")
    assert list_libraries(planned) == ["first", "inner"]
    assert "patches.py:2" in planned.end


def test_nothing_is_preloaded_for_a_script_that_does_not_parse():
    assert not plan("import first\n(").imports


@pytest.mark.parametrize(
    ("rest", "is_added"),
    [
        ("print(os.environ['RANK'], os.getenv('HOME'))", True),
        ("class Model(torch.nn.Module):\n    def reset(self): self.steps = 0", True),
        ("def main(): os.environ['TORCHINDUCTOR_CACHE_DIR'] = 'cache'", False),
        ("variables = os.environ", False),
        ("alias = torch; alias.manual_seed = print", False),
        ("setattr(torch, 'manual_seed', print)", False),
        ("import patches", False),
        ("def main(): from torch_npu.contrib import transfer_to_npu", False),
    ],
)
def test_the_compiler_is_added_only_if_the_rest_of_the_script_does_not_prepare_its_import(rest, is_added):
    assert (COMPILER in list_libraries(plan(f"import os, torch\ntorch.manual_seed(0)\n{rest}"))) == is_added


@pytest.mark.parametrize(
    ("example", "slowest"),
    [("train", COMPILER), ("train_trainer", "transformers"), ("train_fsdp2", "torch.distributed.fsdp")],
)
def test_the_slowest_library_of_an_example_is_preloaded(example, slowest):
    assert slowest in list_libraries(plan_script([sys.executable, "-u", str(EXAMPLES / f"{example}.py")], {}))
