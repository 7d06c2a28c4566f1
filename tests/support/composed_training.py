"""A training script that is composed of ordinary parts and usual mistakes. It runs in ``rounds``, or in plain DDP."""

import copy
import itertools
import math
import os
import signal
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple

import torch
import torch.distributed as dist
from forked_workers import ask_for
from torch import nn
from torch.optim import lr_scheduler
from torch.optim.swa_utils import AveragedModel
from training_devices import CPUS
from unusual_parts import KEPT, NOT_KEPT

from rallypoint.impl.training.rounds.chain import Chain
from rallypoint.worker import rounds

STEPS, EPOCH = 9, 3
OPTIMIZERS = {
    "momentum": lambda weights: torch.optim.SGD(weights, 0.1, momentum=0.9),
    "adamw": lambda weights: torch.optim.AdamW(weights, 0.02),
    "fused adam": lambda weights: torch.optim.Adam(weights, 0.02, fused=True),
    "nadam": lambda weights: torch.optim.NAdam(weights, 0.02),
}
SCHEDULERS = {
    "step": lambda optimizer: lr_scheduler.StepLR(optimizer, 2, 0.7),
    "exponential": lambda optimizer: lr_scheduler.ExponentialLR(optimizer, 0.9),
    "plateau": lambda optimizer: lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.5),
    "by hand": lambda _: None,
}
PRECISIONS = ["float32", "float64", "bfloat16", "autocast with a scaler"]
LOADERS = ["from the step", "stateful", "generator"]
VALIDATIONS = ["in after_step", "in the loop's body", "between loops"]
PARTS = [
    "accumulation",
    "average",
    "batch norm",
    "checkpoints",
    "early stopping",
    "frozen dropout",
    "later parameter group",
    "unscaled gradients",
    "unseeded weights",
    "wrapped model",
]
MISTAKES = {
    "forgotten optimizer": "optimizer.*not in the state",
    "optimizer built in the round": "optimizer.*not in the state",
    "optimizer added in the round": "'optimizer'",
    "forgotten scheduler": "'model'.*scheduler",
    "scheduler built in the round": "scheduler",
    "forgotten average": "AveragedModel.*not in the state",
    "forgotten copy of the weights": "not in the state",
    "step before the commit": "outside a commit",
    "commit for each micro-batch": "accumulat",
    "generator for each rank": "'loader'",
    "best loss on rank 0": "'best'",
    "incomplete load_state_dict": "'loader'.*load_state_dict",
    "swapped weights": "outside a commit",
    "large entry changed in a validation": "outside a commit",
}
"""Each with what an error must say if it ends the job."""
PLACES = [
    "forward",
    "backward",
    "before commit",
    "commit",
    "after commit",
    "validation",
    "save",
    "start",
    "copy",
    "load",
    "end",
]
ACTIONS = ["kill", "raise", "drain", "join", "restart", "nan", "spike"]


class Script(NamedTuple):
    optimizer: str = "momentum"
    scheduler: str = "step"
    precision: str = "float32"
    loader: str = "from the step"
    validation: str = "in after_step"
    parts: frozenset = frozenset()
    mistake: str = ""
    unusual: str = ""

    @property
    def size(self):
        """The sum of three gradients depends on their order, and only in float64 is that negligible."""
        return 3 if self.precision == "float64" else 2


class Event(NamedTuple):
    """It happens once, when this rank comes to this place with at least so many steps."""

    action: str
    place: str
    step: int
    rank: int


class PlainRound:
    """Gives the script a plain loop and a plain process group."""

    def __init__(self, backend):
        dist.init_process_group(backend)
        self.rank, self.world_size, self.step, self.is_stopped = dist.get_rank(), dist.get_world_size(), 0, False

    def steps(self, total, after_step=id):
        while self.step < total and not self.is_stopped:
            yield self.step
            after_step(self)

    @contextmanager
    def commit(self):
        yield
        self.step += 1

    def stop(self):
        self.is_stopped = True


class Values(dict):
    """Before the state could hold plain values, a script needed such a class."""

    state_dict, load_state_dict = dict.copy, dict.update


class Loader:
    """Like torchdata's StatefulDataLoader, it begins anew with each iteration, unless a position has been loaded."""

    def __init__(self, on_load):
        self.position = self.first = 0
        self.on_load = on_load

    def __iter__(self):
        self.position, self.first = self.first, 0
        return self

    def __next__(self):
        self.position += 1
        return self.position

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, saved):
        if self.on_load():
            self.position = self.first = saved["position"]


class RandomLoader:
    def __init__(self, seed):
        self.generator = torch.Generator().manual_seed(seed)
        self.state_dict, self.load_state_dict = self.generator.get_state, self.generator.set_state

    def __iter__(self):
        while True:
            yield int(torch.randint(1000, (), generator=self.generator))


def note(file, line):
    with open(file, "a") as opened:
        opened.write(f"{line}\n")


class Training:
    """Each rank writes result-RANK.pt, and rank 0 also best.pt and last.pt."""

    def __init__(self, script, events=(), devices=CPUS):
        self.script, self.events, self.rank = script, events, int(os.environ["RANK"])
        self.has = (script.parts | {script.mistake}).__contains__
        self.round = None
        self.device, self.backend = devices.select(self.rank), devices.backend
        # torch.manual_seed formats a stack trace for each kind of device that is not in use.
        self.seed = torch.default_generator.manual_seed if devices == CPUS else torch.manual_seed
        self.dtype = getattr(torch, script.precision, torch.float32)
        self.state, self.is_local, self.in_commit = {}, False, id
        self.build_model()
        self.build_optimizer()
        scaler = torch.npu.amp.GradScaler if devices.kind == "npu" else partial(torch.amp.GradScaler, devices.kind)
        self.scaler = scaler(growth_interval=2, enabled="scaler" in script.precision)
        self.state |= {"model": self.model, "optimizer": self.optimizer, "scaler": self.scaler}
        if self.has("wrapped model"):
            self.state["model"] = SimpleNamespace(
                state_dict=self.model.state_dict, load_state_dict=self.model.load_state_dict
            )
        if self.has("large entry changed in a validation"):
            self.state["table"] = self.shadow = torch.zeros(300_000, device=self.device)
        self.loader = self.build_loader()
        optional = {"scheduler": self.scheduler, "average": self.average, "loader": self.loader}
        self.state |= {name: each for name, each in optional.items() if each is not None}
        for name in "optimizer", "scheduler", "average":
            if name in script.mistake or (name == "scheduler" and "optimizer" in script.mistake):
                self.state.pop(name, None)
        is_released = script.validation != "in after_step"
        self.values = self.state.setdefault("values", Values()) if is_released else self.state
        self.values.update(best=math.inf, scores=[])

    def build_model(self):
        self.seed(self.rank * self.has("unseeded weights"))
        norm = nn.BatchNorm1d(6) if self.has("batch norm") else nn.Identity()
        self.model = nn.Sequential(nn.Linear(4, 6), norm, nn.Sequential(nn.Tanh()), nn.Dropout(0.2), nn.Linear(6, 4))
        if self.script.unusual:
            (KEPT | NOT_KEPT)[self.script.unusual](self)
        self.model.to(self.device, self.dtype)
        self.average = AveragedModel(self.model) if self.has("average") or self.has("forgotten average") else None
        self.shadow = torch.zeros_like(self.model[0].weight)

    def build_optimizer(self):
        trained = self.model[1:] if self.has("later parameter group") else self.model
        self.optimizer = OPTIMIZERS[self.script.optimizer](trained.parameters())
        self.group = self.optimizer.param_groups[0]
        self.scheduler = SCHEDULERS[self.script.scheduler](self.optimizer)

    def build_loader(self):
        if self.script.loader == "stateful" or self.has("incomplete load_state_dict"):
            return Loader(lambda: self.reach("load") or not self.has("incomplete load_state_dict"))
        if self.script.loader == "generator" or self.has("generator for each rank"):
            return RandomLoader(self.rank * self.has("generator for each rank"))
        return None

    def run_plainly(self):
        self.train(PlainRound(self.backend))
        dist.barrier()

    def run_in_rounds(self):
        def pass_on(chain, buffer, original=Chain.pass_on):
            original(chain, buffer)
            if next(pieces) == 3:  # The header and two tensors have passed.
                self.reach("copy")

        Chain.pass_on, pieces = pass_on, itertools.count()
        for round in rounds(self.state, backend=self.backend):
            with round:
                self.train(round)

    def train(self, round):
        self.round = round
        self.resume()
        self.reach("start")
        if self.has("optimizer built in the round") or self.has("optimizer added in the round"):
            self.build_optimizer()
        if self.has("optimizer added in the round"):
            self.state["optimizer"] = self.optimizer
        if self.has("scheduler built in the round"):
            self.scheduler = SCHEDULERS[self.script.scheduler](self.optimizer)
        self.parallel = nn.parallel.DistributedDataParallel(self.model)
        self.run_loop(round, iter(self.loader or range(round.step, STEPS)))
        self.reach("end")
        self.save(f"result-{self.rank}.pt")

    def run_loop(self, round, batches):
        if self.script.validation == "in after_step":
            for _ in round.steps(STEPS, after_step=lambda round: self.validate() and round.stop()):
                self.take_step(next(batches))
        elif self.script.validation == "in the loop's body":
            for _ in round.steps(STEPS):
                self.take_step(next(batches))
                if self.validate():
                    break
        else:
            for epoch in range(round.step // EPOCH, STEPS // EPOCH):
                for _ in round.steps((epoch + 1) * EPOCH):
                    self.take_step(next(batches))
                if self.validate():
                    break

    def take_step(self, batch):
        step = self.round.step
        self.reach("forward")
        self.seed(10 * step + self.rank)
        if self.has("accumulation"):
            with self.parallel.no_sync():
                self.scaler.scale(self.compute_loss(self.parallel, batch + 5000)).backward()
        with self.parallel.no_sync() if self.is_local else nullcontext():
            loss = self.compute_loss(self.parallel, batch)
        self.reach("backward")
        self.scaler.scale(loss).backward()
        is_update = not (self.has("commit for each micro-batch") and step % 2)
        if is_update and self.has("unscaled gradients"):
            self.scaler.unscale_(self.optimizer)
        if self.has("step before the commit"):
            self.update(step)
        self.reach("before commit")
        with self.round.commit():
            if is_update and not self.has("step before the commit"):
                self.update(step)
            self.in_commit(step)
            self.reach("commit")
            self.spread_poison()
        note("steps", f"{os.environ['RALLYPOINT_ROUND']} {step}")
        self.reach("after commit")
        if is_update:
            self.model.zero_grad()

    def compute_loss(self, model, batch):
        rows = torch.randn(12, 4, generator=torch.Generator().manual_seed(batch)).to(self.dtype)
        rows = rows[self.rank :: self.script.size].to(self.device)
        with torch.autocast(self.device.type) if "autocast" in self.script.precision else nullcontext():
            return (model(rows) - rows.sin()).square().mean()

    def update(self, step):
        if self.script.scheduler == "by hand":
            self.group["lr"] = 0.05 / (1 + step)
        self.scaler.step(self.optimizer)
        self.scaler.update()
        if self.script.scheduler in ("step", "exponential"):
            self.scheduler.step()
        if self.average is not None:
            self.average.update_parameters(self.model)
        if self.has("forgotten copy of the weights"):
            self.shadow.lerp_(self.model[0].weight.detach(), 0.5)
        if step == 1:
            self.begin_second_phase()

    def begin_second_phase(self):
        if self.has("frozen dropout"):
            self.model[3].eval()
        if self.has("later parameter group") and len(self.optimizer.param_groups) == 1:
            self.optimizer.add_param_group({"params": self.model[0].parameters()})

    def spread_poison(self):
        """A bad gradient of one rank reaches the weights of all. Only rank 0 looks for that, before a validation."""
        with suppress(FileNotFoundError), open(f"poison-{os.environ['RALLYPOINT_ROUND']}-{self.round.step}") as file:
            self.model[4].bias.data += float(file.readline())

    def look_for_poison(self):
        if self.rank == 0 and self.model[4].bias.isnan().any():
            raise ValueError("the loss is broken")
        if self.rank == 0 and self.model[4].bias.max() > 50:
            self.round.discard_state("the loss has jumped")

    def validate(self):
        """Return whether the training should stop."""
        if self.round.step % EPOCH:
            return False
        self.look_for_poison()
        score = self.evaluate()
        self.values["scores"].append(score)
        if self.script.scheduler == "plateau":
            self.scheduler.step(score)
        is_best = score < self.values["best"]
        if is_best and not (self.rank and self.has("best loss on rank 0")):
            self.values["best"] = score
        self.reach("save")
        is_over = self.has("early stopping") and len(self.values["scores"]) == 2
        if self.rank == 0:
            self.save("last.pt")
            if is_best:
                self.save("best.pt")
            if self.has("checkpoints") and not is_over:
                self.write_checkpoint()
        return is_over

    def evaluate(self):
        """It leaves out BatchNorm, whose statistics of the last batch are lost with rank 0."""
        modes, weights = [each.training for each in self.model], copy.deepcopy(self.model[0].state_dict())
        self.model.eval()
        if self.has("swapped weights"):
            self.model[0].weight.data *= 0.5
        if self.has("large entry changed in a validation"):
            self.shadow += 1
        self.reach("validation")
        with torch.no_grad():
            score = self.compute_loss(lambda rows: self.model[2:](self.model[0](rows)), 9999)
        dist.all_reduce(score := score.to(torch.promote_types(self.dtype, torch.float32)))
        self.model[0].load_state_dict(weights)
        for each, mode in zip(self.model, modes, strict=True):
            each.train(mode)
        return float(score) + self.round.step % 2  # The last validation is not the best.

    def save(self, name):
        weights = [*self.model.parameters(), *(self.average.parameters() if self.average else ()), self.shadow]
        assert {each.device for each in weights} == {self.device}
        batches = getattr(self.model[1], "num_batches_tracked", 0)
        torch.save({"weights": weights, "batches": batches, "scores": self.values["scores"]}, name)

    def write_checkpoint(self):
        saved = {name: each.state_dict() if hasattr(each, "state_dict") else each for name, each in self.state.items()}
        torch.save((self.round.step, saved), "checkpoint.pt")

    def resume(self):
        step, saved = torch.load("checkpoint.pt", "cpu") if os.path.exists("checkpoint.pt") else (0, {})
        if step > self.round.step:
            with self.round.commit(step=step):
                self.begin_second_phase()
                for name, each in self.state.items():
                    if hasattr(each, "state_dict"):
                        each.load_state_dict(saved[name])
                    else:
                        self.state[name] = saved[name]
                self.group = self.optimizer.param_groups[0]

    def reach(self, place):
        step = self.round.step if self.round and place not in ("copy", "load", "end") else STEPS
        for index, event in enumerate(self.events):
            is_here = place == ("forward" if event.action in ("nan", "spike") else event.place)
            is_due = is_here and event.rank % self.script.size == self.rank and step >= event.step
            if is_due and not os.path.exists(f"event-{index}"):
                note(f"event-{index}", step)
                self.perform(event.action, step)

    def perform(self, action, step):
        if action == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        elif action == "raise":
            raise ValueError("a fault of the test")
        elif action in ("nan", "spike"):
            note(f"poison-{os.environ['RALLYPOINT_ROUND']}-{step}", math.nan if action == "nan" else 10_000)
        else:
            ask_for(action)
