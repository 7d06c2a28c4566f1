"""Real jobs whose workers train a small model in ``rounds``, and fail where a test tells them to."""

import os
import signal
import textwrap
import time
from contextlib import suppress
from functools import cache
from pathlib import Path

import torch
from warm_starts import WarmJob

FAST = "keep_workers=true,last_call_timeout=1"
BATCH = 12
MODEL = f"""
import torch
def build():
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1)).double()
    return model, Momentum(model)

class Momentum:
    "An optimizer of torch would import its compiler, which doubles the time of a worker that starts anew."
    def __init__(self, model):
        self.weights, self.speeds = list(model.parameters()), []
    def step(self):
        self.speeds = self.speeds or [torch.zeros_like(weight) for weight in self.weights]
        for weight, speed in zip(self.weights, self.speeds):
            weight.data -= 0.01 * speed.mul_(0.5).add_(weight.grad)
    def state_dict(self):
        return self.speeds
    def load_state_dict(self, speeds):
        self.speeds = speeds

def loss_of(model, step, rank, world_size):
    rows = torch.randn({BATCH}, 4, generator=torch.Generator().manual_seed(step)).double()[rank::world_size]
    return (model(rows) - rows.sin().sum(1, keepdim=True)).square().mean()

def weights_of(model):
    return torch.cat([weight.detach().flatten() for weight in model.parameters()]).tolist()
"""
SCRIPT = """
import gc, json, os, signal, sys, time
from rallypoint.worker import rounds
gc.disable()  # Collections would take a fifth of the time of this import.
import torch, torch.distributed as dist
gc.freeze(), gc.enable()
from small_model import build, loss_of, weights_of

NODE = os.environ["JOB_NODE"]
def say(what, **details):
    known = dict(os.environ)  # Asking for RANK would wait for the first round.
    place = dict(rank=int(known.get("RANK", -1)), round=int(known.get("RALLYPOINT_ROUND", 0)))
    with open("said", "a") as file:
        file.write(json.dumps(dict(what=what, node=NODE, pid=os.getpid(), **place, **details)) + "\\n")

def obey(place):
    "Run the code in the file that a test has left for this node and this place."
    try:
        os.rename(f"{{place}}-{{NODE}}", taken := f"taken-{{os.getpid()}}")
    except FileNotFoundError:
        return
    say("obeys", place=place)
    with open(taken) as file:
        exec(file.read(), globals())

from rallypoint.impl.training.rounds.chain import Chain
def pass_on(*arguments, original=Chain.pass_on):
    original(*arguments)
    obey("copy")
Chain.pass_on = pass_on

torch.manual_seed(0)
model, optimizer = build()
{before}
say("built")
for round in rounds(dict(model=model, optimizer=optimizer), backend="gloo"):
    with round:
        say("begins", step=round.step, weights=weights_of(model), size=round.world_size,
            failures=int(os.environ.get("RALLYPOINT_FAILURE_COUNT", 0)))
        parallel = torch.nn.parallel.DistributedDataParallel(model, init_sync=False) if {uses_ddp} else model
        for step in round.steps(10**9):
            loss = loss_of(parallel, step, round.rank, round.world_size)
            obey("step")
            loss.backward()
            for weight in () if {uses_ddp} else model.parameters():
                dist.all_reduce(weight.grad.div_(round.world_size))
            obey("vote")
            with round.commit():
                optimizer.step()
                obey("commit")
            model.zero_grad()
            say("step", step=round.step, size=round.world_size)
            dist.all_reduce(is_done := torch.tensor(int(os.path.exists("finish"))))
            if is_done:
                break
            time.sleep(0.1)
say("done", step=round.step, weights=weights_of(model))
"""
KILL_NODE = "os.kill(os.getppid(), signal.SIGKILL), os.kill(os.getpid(), signal.SIGKILL)"
SILENCE_NODE = "os.kill(os.getppid(), signal.SIGSTOP), os.kill(os.getpid(), signal.SIGSTOP)"
KILL_WORKER = "os.kill(os.getpid(), signal.SIGKILL)"
RAISE = "raise ValueError('a fault of the test')"
HANG = "time.sleep(10**6)"


def is_alive(pid):
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    return False


@cache
def undisturbed_weights(steps):
    """Return the weights after so many steps of one process without any fault."""
    names = {}
    exec(MODEL, names)
    torch.manual_seed(0)
    model, optimizer = names["build"]()
    for step in range(steps):
        names["loss_of"](model, step, 0, 1).backward()
        optimizer.step()
        model.zero_grad()
    return names["weights_of"](model)


class SurvivingJob(WarmJob):
    """Without ``uses_ddp``, the script reduces the gradients itself.

    A killed node is noticed at once. A silent one is noticed in time only if the job ``expects_silence``.
    """

    def __init__(self, backend, nodes, *options, conf="", before="", uses_ddp=False, expects_silence=False):
        timeout_s = 9 if expects_silence else 300
        is_dynamic = backend.endswith(("c10d", "-v2"))
        heartbeat = f"keep_alive_interval={timeout_s // 3}" if is_dynamic else f"keep_alive_ttl={timeout_s}"
        super().__init__(backend, nodes, "--max-restarts=9", *options, conf=f"{FAST},{heartbeat},{conf}".rstrip(","))
        self.runs("", "")
        self.write("small_model.py", MODEL)
        self.write("train.py", SCRIPT.format(before=textwrap.dedent(before), uses_ddp=uses_ddp))

    def order(self, node, place, code):
        """The first worker of the node that comes to "step", "vote", "commit" or "copy" runs the code."""
        self.write("order", code)
        os.rename(self.path / "order", self.path / f"{place}-{node}")

    def last_round(self):
        return max((line["round"] for line in self.said("begins")), default=0)

    def trains(self, nodes, after=0):
        """Wait for three steps of a round later than ``after``. ``nodes`` has a letter for each worker, in any order.

        Return what its workers have said when it began.
        """
        found = []

        def has_stepped():
            time.sleep(0.1)  # Each look reads all steps so far, which takes the processor from the workers.
            number = self.last_round()
            found[:] = self.said("begins", round=number)
            is_wanted = number > after and sorted(line["node"] for line in found) == sorted(nodes)
            return is_wanted and len(self.said("step", round=number, size=len(nodes))) >= 3 * len(nodes)

        self.until(has_stepped)
        return found

    def goes_on(self, nodes, fault):
        """Call ``fault``, and return what ``trains`` does for a later round."""
        number = self.last_round()
        fault()
        return self.trains(nodes, after=number)

    def add_standby(self, node, **more):
        self.start(node, **more)
        self.says(node, "rallypoint: waiting")
        self.hears("built", node=node)

    def kill(self, node):
        self.signal_node(node, signal.SIGKILL)
        self.kill_agent(node)

    def processes(self, node):
        """Return how many processes of this node have run the script."""
        return len(self.said("built", node=node))

    def finishes(self, nodes, *, repeats=0):
        """Each round must have begun with the weights of an undisturbed run, and the job must end with them."""
        self.touch("finish")
        self.ends(**dict.fromkeys(nodes, 0))
        assert self.said("done")
        for line in [*self.said("begins"), *self.said("done")]:
            torch.testing.assert_close(line["weights"], undisturbed_weights(line["step"]), rtol=0, atol=1e-12)
        assert self.repeated_steps() <= repeats, self.logs()

    def repeated_steps(self):
        """Return how often a round has committed a step that an earlier one had committed."""
        steps = {(line["round"], line["step"]) for line in self.said("step")}
        return len(steps) - len({step for _, step in steps})
