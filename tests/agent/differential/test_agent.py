"""The same jobs under PyTorch's ``c10d`` and under rallypoint. The migration guide lists every difference."""

import json
import logging
import re
import signal
import time
from pathlib import Path

import pytest
import torch
from samples import slow_except
from scripts import ScriptJob
from torch.distributed.elastic import events, metrics

from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci

GUIDE = Path(__file__).parents[3] / "docs/guides/migration.md"
OUR_VARIABLES = {"RALLYPOINT_ROUND", "RALLYPOINT_FAILURE_COUNT", "RALLYPOINT_GUARD"}
VARYING = {"MASTER_PORT", "TORCHELASTIC_ERROR_FILE", "TMPDIR"}
CASES = ("fail finish", "fail fail", "SIGTERM", "fail SIGUSR1")
SCRIPT = """
    for number in signal.SIGTERM, signal.SIGUSR1:
        signal.signal(number, lambda number, _: (say("signalled", number=number), os._exit(5)))
    attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    print("attempt", attempt)
    say("started", attempt=attempt, environment=dict(os.environ), path=sys.path[1:])
    while not os.path.exists("finish"):
        if RANK == 1 and os.path.exists(f"fail-{attempt}"):
            sys.exit(3)
        time.sleep(0.02)
"""


def observe_as_pytorch_allows():
    """Write each event and metric into a file, and let the agent log what it does."""

    def note(kind, *details):
        with open("observed", "a") as file:
            print(json.dumps([kind, *details]), file=file)

    class Events(logging.Handler):
        def emit(self, record):
            event = json.loads(record.getMessage())
            if "metadata" in event:  # The others are those of the rendezvous handler.
                note("event", event["name"], *map(event["metadata"].get, ("global_rank", "agent_restarts")))

    class Metrics(metrics.MetricHandler):
        def emit(self, metric):
            note("metric", metric.name)
            if metric.name == "workers.default.healthy" and Path("pause").exists():
                Path("pause").rename("paused")
                time.sleep(60)  # The signal ends this.

    events.handlers._log_handlers["null"] = Events()
    events._events_loggers.clear()
    metrics.configure(Metrics(), "torchelastic")
    logging.getLogger("torch.distributed.elastic.agent.server.api").setLevel(logging.INFO)


def run_case(backend, case):
    options = "--nproc-per-node=2 --max-restarts=1 --log-dir=logs --redirects=1"
    if "SIGUSR1" in case:  # An older torchrun lacks this option, and `make matrix` runs the other cases there.
        options += " --signals-to-handle=SIGTERM,SIGUSR1"
    job = ScriptJob(backend, "1", *options.split()).runs(SCRIPT, "A", prepare=observe_as_pytorch_allows)
    for attempt, step in enumerate(case.split()):
        job.hears("started", 2, attempt=attempt)
        # Either agent reports this metric only if it has polled its workers before they end.
        job.until(lambda: "workers.default.healthy" in (job.path / "observed").read_text())
        if step.startswith("SIG"):
            job.touch("pause")  # Either agent reports one more metric if the signal interrupts its poll.
            job.until((job.path / "paused").exists)
            job.send_signal("A", signal.Signals[step])
        else:
            job.touch(f"fail-{attempt}" if step == "fail" else step)
    job.until(job.exit_codes)
    observed = [json.loads(line) for line in (job.path / "observed").read_text().splitlines()]
    (folder,) = (job.path / "logs").glob("job_*")
    ignored = VARYING | OUR_VARIABLES if backend == C10D else VARYING
    return {
        "exit codes": job.exit_codes(),
        "files": {str(file.relative_to(folder)): file.read_text() for file in folder.rglob("*.*")},
        "environments": [
            {name: value for name, value in line["environment"].items() if name not in ignored}
            for line in job.said("started")
        ],
        "paths": [line["path"] for line in job.said("started")],
        "signals": [(line["rank"], line["number"]) for line in job.said("signalled")],
        "events": [details for kind, *details in observed if kind == "event"],
        "metrics": {details[0] for kind, *details in observed if kind == "metric"},
        "log blocks": re.findall(
            r"(?s)Rendezvous complete(.*?)master_port=\d+(.*?global_world_sizes.*?])", job.log("A")
        ),
        "root cause": re.findall(r"(?s)Root Cause.*?rank +: (\d).*?exitcode +: (\S+)", job.log("A")),
    }


def without_log_prefixes(blocks):
    return [re.findall(r"\w+=\S.*", "\n".join(block)) for block in blocks]


@pytest.mark.parametrize("case", slow_except(CASES, "fail finish", "fail fail", "SIGTERM"))
@isolated(200)
def test_workers_and_observers_see_what_they_see_under_c10d(case):
    theirs, ours = run_case("c10d", case), run_case(C10D, case)
    assert all(theirs[aspect] for aspect in ("files", "events", "metrics", "log blocks"))
    if case == "fail fail" and torch.__version__ < "2.10":  # versions.md names this difference.
        theirs["events"] = [[name.replace("TERMINATED", "FAILED"), *rest] for name, *rest in theirs["events"]]
    for result in theirs, ours:
        result["log blocks"] = without_log_prefixes(result["log blocks"])
    for aspect, expected in theirs.items():
        assert ours[aspect] == expected, (aspect, ours[aspect], expected)


def test_the_guide_names_our_variables():
    assert [name for name in OUR_VARIABLES if name not in GUIDE.read_text()] == []
