"""In whole jobs, ``preload=true`` imports the libraries with which the script begins."""

import os
import signal
from pathlib import Path

import pytest
from scripts import ScriptJob

from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.network import isolated

IS_SPARE = "(b'RANK' not in os.environ._data)"
LIBRARIES = {
    "torch": f"import linecache\nif {IS_SPARE}: open(f'spare-{{os.getpid()}}', 'w').close()",
    "last": "",
}


def create_job(libraries, own=(), nodes="1", workers=2):
    job = ScriptJob(C10D, nodes, "--max-restarts=1", f"--nproc-per-node={workers}", conf="preload=true")
    installed = LIBRARIES | libraries
    for name, text in ({f"target/{name}": text for name, text in installed.items()} | dict(own)).items():
        (job.path / name).parent.mkdir(parents=True, exist_ok=True)
        job.write(f"{name}.py", f"import os\n{text}")
    (job.path / "target/all.dist-info").mkdir()
    job.write("target/all.dist-info/RECORD", "".join(f"{name}.py,,\n" for name in installed))
    os.environ["PYTHONPATH"] = str(job.path / "target")
    return job


def script(statements, seen="None"):
    return (
        f"warm = list(sys.modules)\nimport torch\n{statements}\nimport last\n"
        f"say('started', warm=warm, seen={seen})\nwait_for('end')"
    )


def wait_until_warm(job, count):
    """These libraries never sleep, so a warm interpreter that does is waiting for its round."""
    workers = {str(worker["pid"]) for worker in job.said("started")}

    def count_waiting():
        pids = {file.name.removeprefix("spare-") for file in job.path.glob("spare-*")} - workers
        return sum(Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] == "S" for pid in pids)

    job.until(lambda: count_waiting() == count)


def restart(job):
    """Return the modules that the second round has found loaded, once it has seen just what the first one saw."""
    first = job.hears("started", 2)
    wait_until_warm(job, 2)
    os.kill(first[0]["pid"], signal.SIGKILL)
    second = job.hears("started", 2, round=2)
    assert [worker["seen"] for worker in second] == [worker["seen"] for worker in first]
    return set(second[1]["warm"])


@pytest.mark.ci
@isolated(200)
def test_only_installed_libraries_are_preloaded():
    tells = f"SEEN = 'own'\nif {IS_SPARE}: open('ran-early', 'w').close()"
    job = create_job({"first": "", "uses_own": "from beside import SEEN"}, {"beside": tells})
    modules = restart(job.runs(script("import first, uses_own", "uses_own.SEEN"), "A"))
    assert modules & {"first", "uses_own", "beside", "last"} == {"first"}
    assert not (job.path / "ran-early").exists()
    assert "preloading ends at `import uses_own` (beside " in job.log("A")


@pytest.mark.ci
@isolated(200)
def test_a_standby_starts_warm():
    job = create_job({}, nodes="2", workers=1).runs(script("", "os.environ['JOB_NODE']"), "AB")
    job.hears("started", 2)
    job.start("C")
    wait_until_warm(job, 3)
    job.signal_node("B", signal.SIGKILL)
    assert "last" in job.hears("started", seen="C")[0]["warm"]
