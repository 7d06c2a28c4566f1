"""Jobs whose workers run a short script of the test's own."""

import json
import sys
import textwrap
from functools import cache

import pytest
from torch.distributed.run import get_args_parser
from whole_jobs import Job

PRELUDE = """
import json, os, signal, sys, time
RANK, ROUND = int(os.environ["RANK"]), int(os.environ.get("RALLYPOINT_ROUND", 0))
def say(what, **details):
    with open("said", "a") as file:
        file.write(json.dumps({"what": what, "rank": RANK, "round": ROUND, "pid": os.getpid(), **details}) + "\\n")
def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.02)
"""
_parse = cache(json.loads)


def needs_option(option):
    """``make matrix`` runs the agent's tests on versions of torchrun that lack some options."""
    is_missing = option not in get_args_parser().format_usage()
    return pytest.mark.skipif(is_missing, reason=f"not checked: this torchrun has no {option}")


class ScriptJob(Job):
    """The script can call ``say(WHAT, **details)``, and ``wait_for(NAME)``, which waits for ``job.touch(NAME)``."""

    def runs(self, script, nodes, **more):
        self.write("train.py", PRELUDE + textwrap.dedent(script))
        self.touch("said")
        self.command = [sys.executable, "-u", "train.py"]
        for node in nodes:
            self.start(node, **more)
        return self

    def write(self, name, text):
        (self.path / name).write_text(text)

    def said(self, what, **details):
        key = json.dumps(what)  # Tests poll this, and the steps of a training fill thousands of lines.
        lines = (_parse(line) for line in (self.path / "said").read_text().split("\n")[:-1] if key in line)
        wanted = {"what": what, **details}
        return sorted((line for line in lines if wanted.items() <= line.items()), key=lambda line: line["rank"])

    def hears(self, what, count=1, **details):
        """Wait until so many workers have said this, and return their lines in the order of their ranks."""
        self.until(lambda: len(self.said(what, **details)) >= count)
        return self.said(what, **details)
