"""The manifests in examples/kubernetes, on a real API server with a real Job controller.

There are no containers. The test takes the part of the kubelet: it runs a pod's command as a process, or only reports
that it has ended. KUBERNETES_BIN names the folder of kube-apiserver and kube-controller-manager, unless it is on PATH.
The controllers of JobSet and Kubeflow Trainer do not run: ``expand`` creates the Job as their sources do.
"""

import json
import os
import re
import secrets
import shutil
import signal
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from functools import cache
from pathlib import Path

import pytest
import yaml
from warm_torchrun import install_warm_torchrun

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci
FOLDER = Path(__file__).parents[3] / "examples/kubernetes"
SERVER = "https://localhost:6443"  # in the test's own network
PODS = "/api/v1/namespaces/default/pods"
JOB = "/apis/batch/v1/namespaces/default/jobs/train"
path_of_pods = cache(install_warm_torchrun)
INDEX = "batch.kubernetes.io/job-completion-index"
LONG_AGO = "2020-01-01T00:00:00Z"  # The controller delays a replacement from the time at which a pod has ended.
TRAINING = """
import os, pathlib, time
print("training on", os.environ["WORLD_SIZE"], flush=True)
while not pathlib.Path("finish").exists():
    time.sleep(0.1)
"""


def wait_for(what, seconds=120):
    deadline = time.monotonic() + seconds
    while not (found := what()):
        assert time.monotonic() < deadline, subprocess.getoutput("tail -n 15 *.log")
        time.sleep(0.2)
    return found


def read(*names):
    return [manifest for name in names for manifest in yaml.safe_load_all((FOLDER / f"{name}.yaml").read_text())]


def expand(manifests):
    """Return the Job that an operator creates for each attempt of a JobSet, or of a runtime with its TrainJob."""
    spec = manifests[0]["spec"]
    [replicated] = spec.get("template", manifests[0])["spec"]["replicatedJobs"]
    job = replicated["template"]["spec"]
    if trainer := manifests[-1]["spec"].get("trainer"):
        job["parallelism"] = job["completions"] = trainer["numNodes"]
        [container] = job["template"]["spec"]["containers"]
        container |= {name: trainer[name] for name in ("image", "command", "args")}
        index = {"fieldRef": {"fieldPath": f"metadata.annotations['{INDEX}']"}}
        container["env"] += [
            {"name": "PET_NNODES", "value": str(trainer["numNodes"])},
            {"name": "PET_NPROC_PER_NODE", "value": str(trainer["numProcPerNode"])},
            {"name": "PET_NODE_RANK", "valueFrom": index},
            {"name": "PET_MASTER_ADDR", "value": "train-node-0-0.train"},
            {"name": "PET_MASTER_PORT", "value": "29500"},
        ]
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "train"}, "spec": job}


class Cluster:
    """A control plane with these manifests applied. Its processes end with the isolated network."""

    def __init__(self, programs, tls, manifests):
        self.running = []
        os.chdir(os.environ["TMPDIR"])
        self.token = secrets.token_hex(16)
        trust = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=tls / "ca.pem"))
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), trust)
        self.etcd = EtcdServer(enable_v2=False)
        self.etcd.start()
        Path("tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        self._start(
            programs / "kube-apiserver",
            f"--etcd-servers=http://{self.etcd.get_endpoint()}",
            *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"),
            *(f"--tls-cert-file={tls}/cert.pem", f"--tls-private-key-file={tls}/key.pem", "--token-auth-file=tokens"),
            *(f"--service-account-{option}-file={tls}/key.pem" for option in ("key", "signing-key")),
            *(f"--service-account-issuer={SERVER}", "--disable-admission-plugins=ServiceAccount"),
        )
        wait_for(self._is_ready)
        kubeconfig = {
            "clusters": [{"name": "test", "cluster": {"server": SERVER, "certificate-authority": f"{tls}/ca.pem"}}],
            "users": [{"name": "admin", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        Path("kubeconfig").write_text(json.dumps(kubeconfig))
        options = (
            "--kubeconfig=kubeconfig",
            "--controllers=job,statefulset",
            "--leader-elect=false",
            "--secure-port=0",
        )
        self._start(programs / "kube-controller-manager", *options)
        for manifest in manifests:
            self.create(manifest)
        Path("examples").mkdir()

    def replace_job(self, job):
        """Replace the Job, which has ended, by a new one."""
        self.request("DELETE", f"{JOB}?propagationPolicy=Background")
        self.create(job)

    def create(self, manifest):
        group = "api/v1" if manifest["apiVersion"] == "v1" else f"apis/{manifest['apiVersion']}"
        self.request(
            "POST", f"/{group}/namespaces/default/{manifest['kind'].lower()}s?fieldValidation=Strict", manifest
        )

    def _start(self, program, *options):
        with open(f"{program.name}.log", "w") as log:
            subprocess.Popen([program, *options], stderr=log)

    def _is_ready(self):
        try:
            return self.request("GET", "/api/v1/namespaces/default")
        except (OSError, AssertionError):
            return None

    def request(self, method, path, body=None):
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        request = urllib.request.Request(SERVER + path, body and json.dumps(body).encode(), headers, method=method)
        try:
            with self.opener.open(request, timeout=30) as reply:
                return json.load(reply)
        except urllib.error.HTTPError as error:
            raise AssertionError(f"{method} {path}: {error.read().decode()}") from None

    def start_pods(self):
        """Bind the Job's new pods to a node, report them as running, and return them."""
        pods = self.request("GET", f"{PODS}?labelSelector=job-name%3Dtrain&fieldSelector=spec.nodeName%3D")["items"]
        pods = [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]
        for pod in pods:
            binding = {"metadata": {"name": name_of(pod)}, "target": {"kind": "Node", "name": "node"}}
            self.request("POST", f"{PODS}/{name_of(pod)}/binding", binding)
            self._report(pod, "Running", {"running": {"startedAt": LONG_AGO}})
        return pods

    def run_kubelet(self):
        """Run the new pods, report those that have ended, and return the Job's outcome."""
        self.running += [(pod, run_pod(pod, self.etcd.get_endpoint())) for pod in self.start_pods()]
        for pod, process in list(self.running):
            if (code := process.poll()) is not None:
                self.report_exit(pod, code if code >= 0 else 128 - code)
                self.running.remove((pod, process))
        return self.outcome()

    def trains(self, size, without=None):
        self.run_kubelet()
        logs = [Path(f"{name_of(pod)}.log").read_text() for pod, process in self.running if process is not without]
        return len(logs) == size and all(f"training on {size}" in log for log in logs)

    def evict(self, pod):
        """Do what ``kubectl drain`` does."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name_of(pod)}}
        self.request("POST", f"{PODS}/{name_of(pod)}/eviction", eviction)

    def report_exit(self, pod, code):
        self._report(pod, "Failed" if code else "Succeeded", {"terminated": {"exitCode": code, "finishedAt": LONG_AGO}})

    def _report(self, pod, phase, state):
        [container] = pod["spec"]["containers"]
        status = {"name": container["name"], "image": container["image"], "state": state}
        patch = {"status": {"phase": phase, "containerStatuses": [status]}}
        self.request("PATCH", f"{PODS}/{name_of(pod)}/status", patch)

    def outcome(self):
        conditions = self.request("GET", JOB)["status"].get("conditions", ())
        return next((found["type"] for found in conditions if found["type"] in ("Complete", "Failed")), None)


def name_of(pod):
    return pod["metadata"]["name"]


@pytest.fixture(scope="module")
def programs():
    found = shutil.which("kube-apiserver", path=os.environ.get("KUBERNETES_BIN"))
    if not found:
        assert not os.environ.get("CI"), "no kube-apiserver: .ci/run installs it"
        pytest.skip("not checked: the Kubernetes manifests (KUBERNETES_BIN names no folder with kube-apiserver)")
    return Path(found).parent


def check_that_evictions_are_free_and_a_failed_training_fails_the_job(cluster):
    evictions = 0
    while evictions < 20:
        pods = wait_for(lambda: cluster.start_pods() or cluster.outcome())
        assert cluster.outcome() is None, f"after {evictions} evictions"
        for pod in pods:
            cluster.evict(pod)
            cluster.report_exit(pod, 1)  # torchrun's code after SIGTERM
            evictions += 1
    assert cluster.request("GET", JOB)["status"].get("failed", 0) == 0

    def fail_all_pods():
        for pod in cluster.start_pods():
            cluster.report_exit(pod, 1)
        return cluster.outcome()

    assert wait_for(fail_all_pods) == "Failed"


def value_of(variable, pod):
    if "value" in variable:
        return variable["value"]
    kind, name = re.fullmatch(r"metadata\.(\w+)\['(.+)'\]", variable["valueFrom"]["fieldRef"]["fieldPath"]).groups()
    return pod["metadata"][kind][name]


def run_pod(pod, endpoint):
    """Start the command of a pod, with ``endpoint`` in place of the etcd service."""
    [container] = pod["spec"]["containers"]
    variables = {
        variable["name"]: value_of(variable, pod).replace("etcd:2379", endpoint) for variable in container["env"]
    }
    words = [
        re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], it) for it in container["command"] + container["args"]
    ]
    command = [word.replace("etcd:2379", endpoint) for word in words]
    variables["PATH"] = path_of_pods()
    with open(f"{name_of(pod)}.log", "w") as log:
        return subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | variables, start_new_session=True)


@pytest.mark.parametrize("name", ["job", "operators/jobset", "operators/trainjob"])
@isolated(300)
def test_a_pod_that_starts_after_the_success_does_not_fail_the_job(name):
    os.chdir(os.environ["TMPDIR"])
    Path("examples").mkdir()
    Path("examples/train.py").write_text("print('training')")
    job = read(name)[-1] if name == "job" else expand(read(name)[1:])
    metadata = {"name": "pod", "labels": {"batch.kubernetes.io/controller-uid": "1"}}
    pod = job["spec"]["template"] | {"metadata": metadata | {"annotations": {INDEX: "0"}}}
    arguments = pod["spec"]["containers"][0]["args"]
    arguments.insert(arguments.index("examples/train.py"), "--nnodes=1")
    with EtcdServer(enable_v2=False) as etcd:
        for said in ("training", "it had ended before this node came"):
            assert run_pod(pod, etcd.get_endpoint()).wait(120) == 0, Path("pod.log").read_text()
            assert said in Path("pod.log").read_text()


def check_that_real_agents_survive_an_eviction_and_a_killed_pod_and_complete_the_job(cluster):
    Path("examples/train.py").write_text(TRAINING)
    wait_for(lambda: cluster.trains(4), 240)
    pod, evicted = cluster.running[0]
    cluster.evict(pod)
    evicted.terminate()
    wait_for(lambda: cluster.trains(4, without=evicted), 240)
    _, killed = cluster.running[0]
    os.killpg(killed.pid, signal.SIGKILL)
    wait_for(lambda: cluster.trains(4, without=killed), 240)
    Path("finish").touch()
    assert wait_for(cluster.run_kubelet) == "Complete"
    assert cluster.request("GET", JOB)["status"]["failed"] == 1, "only the killed pod counts"


def check_that_under_an_operator_a_lost_pod_is_replaced_and_a_failed_job_restarts(cluster, job):
    size = job["spec"]["completions"]
    Path("finish").unlink(missing_ok=True)
    Path("examples/train.py").write_text(f"{TRAINING}raise SystemExit(pathlib.Path('fail').exists())")
    wait_for(lambda: cluster.trains(size), 240)
    (_, killed), *others = cluster.running
    os.killpg(killed.pid, signal.SIGKILL)
    wait_for(lambda: cluster.trains(size, without=killed), 240)
    assert all(process.poll() is None for _, process in others)

    Path("fail").touch()
    Path("finish").touch()
    assert wait_for(cluster.run_kubelet, 240) == "Failed"
    Path("fail").unlink()
    cluster.replace_job(job)
    assert wait_for(cluster.run_kubelet, 240) == "Complete"


@isolated(1200)
def test_a_job_and_a_trainjob_survive_lost_pods_and_fail_with_their_training(programs, tls_files):
    """They share one control plane, whose start takes more processor time than a job does."""
    cluster = Cluster(programs, tls_files, read("etcd", "job"))
    wait_for(lambda: cluster.request("GET", f"{PODS}?labelSelector=app%3Detcd")["items"])
    check_that_evictions_are_free_and_a_failed_training_fails_the_job(cluster)
    cluster.replace_job(read("job")[-1])
    check_that_real_agents_survive_an_eviction_and_a_killed_pod_and_complete_the_job(cluster)
    claim, *manifests = read("operators/trainjob")
    cluster.create(claim)
    cluster.replace_job(job := expand(manifests))
    check_that_under_an_operator_a_lost_pod_is_replaced_and_a_failed_job_restarts(cluster, job)


@pytest.mark.slow
@isolated(1200)
def test_a_jobset_survives_a_lost_pod_and_restarts_after_a_failure(programs, tls_files):
    claim, *manifests = read("operators/jobset")
    job = expand(manifests)
    cluster = Cluster(programs, tls_files, [claim, job])
    check_that_under_an_operator_a_lost_pod_is_replaced_and_a_failed_job_restarts(cluster, job)


@pytest.mark.slow
@isolated(800)
def test_real_agents_whose_training_fails_for_good_are_not_replaced(programs, tls_files):
    cluster = Cluster(programs, tls_files, read("etcd", "job"))
    Path("examples/train.py").write_text("raise SystemExit(3)")
    pods = []
    wait_for(lambda: pods.extend(cluster.start_pods()) or len(pods) == 4)
    for pod, process in [(pod, run_pod(pod, cluster.etcd.get_endpoint())) for pod in pods]:
        assert process.wait(400) == 64, Path(f"{name_of(pod)}.log").read_text()
        cluster.report_exit(pod, process.returncode)
    assert wait_for(lambda: cluster.start_pods() or cluster.outcome()) == "Failed"
