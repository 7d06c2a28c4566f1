"""A warm worker behaves like a cold one, and starts cold in any doubt."""

import os
import re
import signal
import sys
from pathlib import Path

import pytest
from scripts import ScriptJob
from test_processes import is_alive

from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci

# A torch.py beside the script hides the real one, and takes no time to import.
TORCH = """
import os, random
print("torch is imported")
VERSION, NUMBER = 1, random.random()
os.environ.get("SETTING")
os.environ["SET_BY_IMPORT"] = "1"
with open("imports", "a") as file:
    print(os.getpid(), file=file)
"""
SCRIPT = """
    is_warm = "torch" in sys.modules
    os.environ["SETTING"] = "1"
    import torch
    seen = dict(argv=sys.argv, path=sys.path, name=__name__, variables=sorted(os.environ), version=torch.VERSION,
        descriptors=len(os.listdir("/proc/self/fd")), leads_session=os.getsid(0) == os.getpid())
    say("started", is_warm=is_warm, number=torch.NUMBER, seen=seen)
    print("the script runs")
    wait_for("finish")
"""


def job_with(*options, conf="preload=torch", torch=TORCH):
    job = ScriptJob(C10D, "1", "--max-restarts=1", *options, conf=conf)
    job.write("torch.py", torch)
    job.touch("imports")
    return job


def imports_of(job):
    return [int(pid) for pid in (job.path / "imports").read_text().split()]


@pytest.mark.parametrize("program", [["train.py"], ["-m", "train"]], ids=["script", "module"])
@isolated(120)
def test_a_warm_worker_behaves_like_a_cold_one(program):
    results = []
    for conf in "preload=false", "preload=torch":
        job = job_with("--nproc-per-node=2", "--log-dir=logs", "--redirects=1", conf=conf).runs(SCRIPT, "")
        job.command = [sys.executable, "-u", *program, "--rank=${local_rank}"]
        job.start("A")
        workers = job.hears("started", 2)
        job.touch("finish")
        job.ends(A=0)
        assert [worker["is_warm"] for worker in workers] == [conf == "preload=torch"] * 2
        assert re.findall(r"rank (\d) starts warm", job.log("A")) == ([] if conf == "preload=false" else ["0"])
        assert workers[0]["number"] != workers[1]["number"]
        assert not any(map(is_alive, imports_of(job)))
        outputs = [file.read_text() for file in job.path.glob("logs/**/stdout.log")]
        results.append(repr([outputs, *(worker["seen"] for worker in workers)]).replace(str(job.path), "."))
    assert results[0] == results[1]
    assert re.search("rallypoint: .*SETTING", job.log("A"))


@pytest.mark.parametrize(("change", "reason"), [("script", ""), ("module", "torch.py")])
@isolated(120)
def test_a_restart_runs_the_code_that_is_on_disk(change, reason):
    job = job_with().runs(SCRIPT, "A")
    (first,) = job.hears("started", is_warm=True)
    job.until(lambda: len(imports_of(job)) == 2)
    spare = imports_of(job)[1]
    job.until(lambda: Path(f"/proc/{spare}/stat").read_text().rpartition(") ")[2][0] == "S")
    job.runs(SCRIPT.replace("started", "edited"), "")
    if change == "module":
        job.write("torch.py", TORCH.replace("= 1,", "= 22,"))
    os.kill(first["pid"], signal.SIGKILL)
    (second,) = job.hears("edited", round=2, is_warm=not reason)
    assert (second["seen"]["version"] == 22) == (change == "module")
    assert bool(re.search(f"starts cold: .*{reason}", job.log("A"))) == bool(reason)


@pytest.mark.parametrize(
    ("statement", "rank"),
    [
        ("SEEN = int(os.environ.copy().get('RANK', 7))", "str(SEEN)"),
        ("try: SEEN = {**os.environ}['RANK'].strip()\nexcept Exception: SEEN = 7", "SEEN"),
        ("import json; SEEN = json.loads(json.dumps(os.environ | {}))", "SEEN.get('RANK')"),
        ("SEEN = repr(os.environ)", """SEEN.partition("'RANK': '")[2][:1]"""),
        ("SEEN = dict(os.environb)", "SEEN.get(b'RANK')"),
        ("SEEN = os.getenvb(b'RANK')", "SEEN"),
    ],
    ids=["transient", "caught", "json", "text", "bytes", "one in bytes"],
)
@isolated(120)
def test_an_import_that_copies_the_environment_sees_the_right_rank(statement, rank):
    job = job_with("--nproc-per-node=2", torch=f"{TORCH}{statement}")
    job.runs(f"from torch import SEEN; say('started', seen=int({rank} or 7))", "A")
    assert sorted(worker["seen"] for worker in job.hears("started", 2)) == [0, 1]
    assert re.search(r"starts cold: .*\bRANK", job.log("A"))


@isolated(120)
def test_a_library_that_looks_for_its_own_variables_stays_warm():
    """It also sees all the names that a cold worker has, or it could miss a variable of the round unnoticed."""
    listing = "OWN = {k: v for k, v in os.environ.items() if k.startswith('OWN_')}; NAMES = list(os.environ)"
    job = job_with(torch=f"{TORCH}{listing}")
    job.runs("import torch; say('started', missed=sorted(os.environ.keys() - torch.NAMES))", "A")
    (worker,) = job.hears("started")
    assert "starts cold" not in job.log("A")
    assert [name for name in worker["missed"] if not name.startswith("RALLYPOINT_")] == []


@isolated(120)
def test_a_worker_warns_of_one_variable_at_most_and_not_of_a_restored_one():
    script = """
        saved = dict(os.environ)
        os.environ.clear()
        os.environ.update(saved)
        os.environ.update(SETTING="1", OTHER="1")
        say("started")
    """
    job = job_with(torch=f"{TORCH}os.getenv('OTHER'); list(os.environ.items())").runs(script, "A")
    job.hears("started")
    assert re.findall("rallypoint: .*(SETTING|OTHER)", job.log("A")) == ["SETTING"]


@isolated(120)
def test_a_python_without_memfd_create_starts_warm():
    job = job_with()
    job.write("sitecustomize.py", "import os; del os.memfd_create")
    os.environ["PYTHONPATH"] = os.pathsep.join([str(job.path), *sys.path])
    job.runs("say('started', is_warm='torch' in sys.modules, has_memfd=hasattr(os, 'memfd_create'))", "A")
    job.hears("started", is_warm=True, has_memfd=False)
    assert "torch is imported" in job.log("A")


@isolated(120)
def test_a_default_timeout_of_sockets_does_not_start_the_script_outside_a_round():
    job = ScriptJob(C10D, "2", conf="preload=torch")
    job.write("torch.py", f"{TORCH}import socket; socket.setdefaulttimeout(0.01)")
    job.touch("imports")
    job.runs(SCRIPT, "A").until(lambda: imports_of(job))
    job.says("A", "waiting for nodes")
    job.start("B")
    job.hears("started", 2, is_warm=True)
