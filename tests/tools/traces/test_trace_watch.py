"""``rallypoint trace --endpoint`` follows jobs on a real etcd, and its verdict says only what it has seen."""

import json
import select
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import click
import pytest

from rallypoint.cli import watch
from rallypoint.cli.main import main
from rallypoint.defects.stage import OURS, UPSTREAM, Attempt, Side, parameters
from rallypoint.impl.core.trace import TRACE_VARIABLE
from rallypoint.impl.etcd_rendezvous import create_etcd3_handler
from rallypoint.model.etcd import document as docs

# PyTorch's thread for the run's directory dies at once on etcd 3.5 (defect L-A).
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")


@pytest.fixture
def trace(prefix, tmp_path, monkeypatch, capsys):
    """Return a function that runs the command, calls ``meanwhile`` after its first line, and then presses Ctrl-C."""

    def run(server, meanwhile=lambda: None, run_id="job", *, is_interrupted=True):
        pending, file = [meanwhile], tmp_path / "watch.json"

        def echo(line):
            click.echo(line)
            if pending and line.startswith(("waiting", "watching")):
                pending.pop()()
                if is_interrupted:
                    raise KeyboardInterrupt

        monkeypatch.setattr(watch, "click", SimpleNamespace(echo=echo))
        file.write_text("{}")
        where = ["--endpoint", server.get_endpoint(), "--prefix", prefix, "--run-id", run_id]
        code = main(["trace", *where, "--json", str(file)])
        result = json.loads(file.read_text())
        steps = [change["step"] for change in result.get("changes", ())]
        return SimpleNamespace(code=code, text="".join(capsys.readouterr()), steps=steps, **result)

    return run


class Keys:
    """Writes what a job of one node of PyTorch would write."""

    def __init__(self, server, prefix):
        self.client, self.root = server.get_client(), f"{prefix}/run_job/rdzv"
        self.key, self.keep_alive = f"{self.root}/active_version", f"{self.root}/v_1/rank_0"
        opened = docs.publish(1, None)
        frozen = docs.join(opened, None, 1)
        self.final = docs.confirm(frozen, self.keep_alive, once=False)
        self.client.write(self.keep_alive, "")
        self.write(docs.setup(None), opened, frozen, self.final)

    def write(self, *documents):
        for document in documents:
            self.client.write(self.key, docs.render(document))

    def announce(self):
        self.write(docs.announce(self.final, None))

    def flood(self):
        for number in range(1001):
            self.client.write("/elsewhere", str(number))


@pytest.fixture
def keys(etcd_server, prefix):
    return Keys(etcd_server, prefix)


def join(handlers):
    attempts = [Attempt(handler._rdzv_impl.rendezvous_barrier) for handler in handlers]
    assert all(attempt.returned(120) for attempt in attempts)
    assert sorted(attempt.value[1] for attempt in attempts) == [*range(len(handlers))]


@pytest.mark.ci
@pytest.mark.parametrize("sides", [(UPSTREAM, UPSTREAM), (OURS, OURS), (UPSTREAM, OURS)], ids="-".join)
def test_two_rounds_and_the_close_hold(sides, trace, etcd_server, prefix, monkeypatch):
    monkeypatch.setattr(Side(UPSTREAM).rendezvous, "CONST_WORKER_KEEPALIVE_TTL", 2)

    def job():
        ttls = {OURS: 600, UPSTREAM: 2}  # PyTorch's nodes begin their next round only when a key has expired.
        endpoint, options = etcd_server.get_endpoint(), {"etcd_prefix": prefix, "timeout": 100}
        nodes = [Side(side).handler(endpoint, 2, 2, keep_alive_ttl=ttls[side], **options) for side in sides]
        for _ in range(2):
            join(nodes)
        for node in nodes:
            node.shutdown()

    watched = trace(etcd_server, job, is_interrupted=False)
    assert (watched.code, watched.verdict) == (0, "holds"), watched.text
    assert {"create", "publish", "join", "confirm", "destroy"} <= set(watched.steps)
    assert watched.steps[-1] == "close"


@pytest.mark.ci
def test_a_watch_from_the_middle_only_reads_and_ctrl_c_loses_no_change(trace, own_etcd, prefix):
    keys = Keys(own_etcd, prefix)
    index = keys.client.read("/").etcd_index
    watched = trace(own_etcd, keys.announce)
    assert (watched.code, watched.verdict, watched.steps) == (0, "holds", ["announce"])
    assert keys.client.read("/").etcd_index == index + 1


@pytest.mark.ci
def test_the_deletion_of_a_round_holds_only_after_a_loss(trace, keys, etcd_server):
    assert trace(etcd_server, lambda: keys.client.delete(keys.key)).verdict == "violated"
    keys.write(keys.final)
    keys.client.delete(keys.keep_alive)
    assert trace(etcd_server, lambda: keys.client.delete(keys.key)).verdict == "holds"


@pytest.mark.ci
def test_a_watch_that_begins_at_a_reservation_knows_the_keep_alive_of_its_creator(trace, keys, etcd_server):
    keys.write(docs.setup("a"))
    keys.client.write(f"{keys.root}/version_counter", "2")
    keys.client.write(f"{keys.root}/v_2/alive_a", "a")
    opened = docs.join(docs.publish(2, (2, 2)), "a", 2)
    watched = trace(etcd_server, lambda: (keys.write(opened), keys.client.delete(keys.key)))
    assert (watched.verdict, watched.steps) == ("violated", ["publish", None])


@pytest.mark.ci
def test_a_reservation_may_expire(trace, etcd_server, prefix):
    def reserve():
        client = etcd_server.get_client()
        written = client.write(f"{prefix}/run_job/rdzv/active_version", docs.render(docs.setup(None)), ttl=1)
        client.watch(written.key, written.modifiedIndex + 1, timeout=60)

    watched = trace(etcd_server, reserve)
    assert (watched.verdict, watched.steps) == ("holds", ["create", "expire"])


def test_a_wrong_change_is_violated_even_if_it_is_undone_and_its_defect_is_named(trace, keys, etcd_server):
    doubled = replace(keys.final, keep_alives=keys.final.keep_alives * 2)
    watched = trace(etcd_server, lambda: keys.write(doubled, keys.final))
    assert (watched.code, watched.verdict, watched.defect, watched.steps) == (1, "violated", "L-K", [None])
    assert "`rallypoint defects L-K`" in watched.text


@pytest.mark.ci
def test_a_wrong_change_directly_after_the_close_is_violated(trace, keys, etcd_server):
    watched = trace(etcd_server, lambda: keys.write(docs.close(keys.final), keys.final), is_interrupted=False)
    assert (watched.verdict, watched.steps) == ("violated", ["close", None])


@pytest.mark.ci
def test_the_removal_of_the_run_is_not_checked(trace, keys, etcd_server, prefix):
    watched = trace(etcd_server, lambda: (keys.announce(), keys.client.delete(f"{prefix}/run_job", recursive=True)))
    assert (watched.verdict, watched.reason) == ("not checked", "all keys of the run were removed")


@pytest.mark.ci
def test_the_collection_of_a_lost_job_is_not_checked(trace, keys, etcd_server, prefix):
    collect = ["gc", "--endpoint", etcd_server.get_endpoint(), "--prefix", prefix, "--remove"]
    watched = trace(etcd_server, lambda: (keys.client.delete(keys.keep_alive), main(collect)))
    assert watched.verdict == "not checked"
    assert "rallypoint gc" in watched.reason


@pytest.mark.ci
def test_dropped_events_are_not_checked(trace, keys, etcd_server):
    watched = trace(etcd_server, lambda: (keys.write(docs.setup(None), keys.final), keys.flood()))
    assert (watched.code, watched.verdict) == (1, "not checked")
    assert "dropped events" in watched.reason


@pytest.mark.ci
def test_dropped_events_of_other_keys_do_not_matter(trace, keys, etcd_server):
    assert trace(etcd_server, keys.flood).reason == "the document has not changed"


@pytest.mark.ci
def test_a_watch_that_has_seen_nothing_is_not_checked(trace, keys, etcd_server):
    misspelt = trace(etcd_server, run_id="jbo")
    assert (misspelt.code, misspelt.verdict) == (1, "not checked")
    assert "the ids here are 'job'" in misspelt.reason
    keys.write(docs.close(keys.final))
    closed = trace(etcd_server, is_interrupted=False)
    assert (closed.code, closed.verdict, closed.reason) == (
        1,
        "not checked",
        "the run was closed before the watch began",
    )


@pytest.mark.ci
def test_a_watch_outlasts_a_restart_of_etcd_but_not_its_loss(trace, own_etcd, prefix, monkeypatch):
    keys = Keys(own_etcd, prefix)
    assert trace(own_etcd, lambda: (keys.announce(), own_etcd.kill(), own_etcd.start())).verdict == "holds"
    emptied = trace(own_etcd, lambda: (own_etcd.stop(), own_etcd.start()), is_interrupted=False)
    assert (emptied.verdict, emptied.reason) == ("not checked", "etcd has lost its data")
    monkeypatch.setattr(watch, "OUTAGE_S", 0.1)
    watched = trace(own_etcd, own_etcd.kill, is_interrupted=False)
    assert (watched.code, watched.verdict) == (1, "not checked")
    assert "no answer from etcd" in watched.reason


@pytest.mark.ci
def test_a_server_without_the_v2_api_is_refused(trace, etcd3_server):
    refused = trace(etcd3_server)
    assert refused.code == 2
    assert "--enable-v2" in refused.text


@pytest.mark.ci
def test_a_run_of_another_backend_is_refused(trace, etcd_server, prefix):
    handler = create_etcd3_handler(parameters("etcd", etcd_server.get_endpoint(), 1, 1, etcd_prefix=prefix))
    handler.next_rendezvous()
    refused = trace(etcd_server)
    handler.shutdown()
    assert refused.code == 2
    assert "has another backend" in refused.text


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ([], "either FILE..., or"),
        ([".", "--run-id", "job"], "either FILE..., or"),
        (["--run-id", "job", "--rules", "upstream"], "only for recorded runs"),
        (["--endpoint", "127.0.0.1:1", "--run-id", ""], "--run-id"),
    ],
)
def test_unusable_options_are_named(arguments, cause, capsys):
    assert main(["trace", *arguments]) == 2
    assert cause in capsys.readouterr().err


@pytest.mark.ci
def test_a_plain_torchrun_job_holds(etcd_server, prefix):
    """These are the commands of the guide for Ascend."""
    endpoint = etcd_server.get_endpoint()
    command = [
        sys.executable,
        "-m",
        "rallypoint",
        "trace",
        "--endpoint",
        endpoint,
        "--prefix",
        prefix,
        "--run-id=plain",
    ]
    job = [sys.executable, "-m", "torch.distributed.run", "--rdzv-backend=etcd", f"--rdzv-endpoint={endpoint}"]
    job += ["--rdzv-id=plain", f"--rdzv-conf=etcd_prefix={prefix}", "--local-addr=127.0.0.1", "--no-python", "true"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watching:
        try:
            assert select.select([watching.stdout], [], [], 120)[0]
            subprocess.run(job, check=True, capture_output=True, timeout=120)
            printed, _ = watching.communicate(timeout=120)
        finally:
            watching.kill()
    assert watching.returncode == 0
    assert printed.splitlines()[-1].startswith("holds: run 'plain'")


@pytest.mark.ci
def test_a_recorded_run_with_a_node_of_pytorch_is_not_checked(etcd_server, prefix, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv(TRACE_VARIABLE, str(tmp_path))
    sides = OURS, UPSTREAM
    nodes = [Side(side).handler(etcd_server.get_endpoint(), 2, 2, etcd_prefix=prefix, timeout=100) for side in sides]
    join(nodes)
    for node in nodes:
        node.shutdown()
    assert main(["trace", str(tmp_path), "--json", "-"]) == 1
    printed = "".join(capsys.readouterr())
    assert "nodes of this run without a trace: at least one of PyTorch's handler" in printed
    assert "not checked" in printed
    assert "violated" not in printed
