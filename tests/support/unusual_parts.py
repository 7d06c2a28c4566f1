"""Parts of a training that are unusual but correct. Each function changes a ``Training`` that has built its model."""

import copy
import weakref
from functools import partial
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import nn
from torch.ao.quantization import PerChannelMinMaxObserver

LARGE = 600_000


class Queue(nn.Module):
    """Each forward pass of the training reads all of its buffer, and writes one value where PyTorch does not see it."""

    def __init__(self, values, *, persistent=True):
        super().__init__()
        self.register_buffer("values", values, persistent)

    def forward(self, rows):
        if self.training:
            self.write()
        return rows + self.values.sum() / 16

    def write(self):
        self.values.data[1] += 1


class Table(Queue):
    def write(self):
        pass


class ReplacedQueue(Queue):
    def write(self):
        self.values = self.values + 1


class GrowingQueue(Queue):
    def write(self):
        self.values = torch.cat([self.values, self.values[:1] + 1])


class Counter(nn.Module):
    calls = 0

    def forward(self, rows):
        self.calls += self.training
        return rows + self.calls / 16

    def get_extra_state(self):
        return self.calls

    def set_extra_state(self, calls):
        self.calls = calls


class Observed(nn.Linear):
    """As in quantization-aware training, its first forward pass resizes the buffers of an observer."""

    def __init__(self):
        super().__init__(6, 6)
        self.observer = PerChannelMinMaxObserver()
        self.observer.min_val, self.observer.max_val = torch.zeros(1), torch.ones(1)

    def forward(self, rows):
        self.observer(self.weight)
        return super().forward(rows) * self.observer.max_val.clone()


class MaxNorm(nn.Embedding):
    """Each rank's forward pass scales other rows of the weight."""

    def __init__(self, rows=3):
        super().__init__(rows, 6, max_norm=0.5)

    def forward(self, rows):
        return rows + super().forward(torch.tensor(self.num_embeddings // 2 - 1 + dist.get_rank()))


def add_layer(build, training):
    training.model[2].append(build())


def add_bystanders(training):
    """None of these is in the state."""
    training.bystanders = [
        torch.jit.script(nn.BatchNorm1d(2)),
        torch.jit.freeze(torch.jit.script(nn.Linear(4, 6).eval())),
        torch.nested.nested_tensor([torch.ones(3, 4), torch.ones(5, 4)]),
        torch.func.vjp(torch.sin, torch.ones(6, 4)),
        torch.ones(6, 4).to_sparse(),
        nn.Linear(4, 6, device="meta"),
        nn.LazyLinear(2),
        nn.Linear.__new__(nn.Linear),
        torch.optim.swa_utils.AveragedModel.__new__(torch.optim.swa_utils.AveragedModel),
        weakref.proxy(nn.Tanh()),
        offloaded := torch.ones(6, 4),
    ]
    offloaded.untyped_storage().resize_(0)


def swap_tensors(training):
    teacher = nn.Linear(4, 6)
    training.in_commit = lambda _: torch.utils.swap_tensors(teacher.weight, copy.deepcopy(teacher.weight))


def average_locally(training):
    def average(step):
        for weight in training.model.parameters() if step % 4 == 3 else ():
            dist.all_reduce(weight.data.div_(dist.get_world_size()))

    training.is_local, training.in_commit = True, average


def add_queue_as_entry(training):
    queue = Queue(torch.zeros(LARGE))
    training.state["queue"] = queue.values
    training.model[2].register_forward_hook(lambda layer, _, rows: queue.train(layer.training)(rows))


def add_annealed_buffer(training):
    table = Table(torch.ones(2), persistent=False)
    training.model[2].append(table)
    training.in_commit = lambda step: step % 4 == 1 and table.values.mul_(0.5)


def add_unpicklable_entry(training):
    training.state["hooks"] = SimpleNamespace(state_dict=lambda: {"hook": lambda: None}, load_state_dict=id)


def add_entry_on_rank_0(training):
    if training.rank == 0:
        training.state["probe"] = nn.Linear(2, 2)


KEPT = {
    "bystanders": add_bystanders,
    "swapped tensors": swap_tensors,
    "TorchScript": partial(add_layer, lambda: torch.jit.script(nn.Linear(6, 6))),
    "observer": partial(add_layer, Observed),
    "transposed queue": partial(add_layer, lambda: Queue(torch.zeros(3, 2).T)),
    "replaced queue": partial(add_layer, lambda: ReplacedQueue(torch.zeros(2))),
    "large table": partial(add_layer, lambda: Table(torch.zeros(LARGE))),
    "unsaved table": partial(add_layer, lambda: Table(torch.ones(2), persistent=False)),
}
"""These cost no step at a fault."""
DIFFERING = {"local SGD": average_locally}
NOT_KEPT = {
    **DIFFERING,
    "max_norm": partial(add_layer, MaxNorm),
    "large max_norm": partial(add_layer, lambda: MaxNorm(5000)),
    "large queue": partial(add_layer, lambda: Queue(torch.zeros(LARGE))),
    "unsaved queue": partial(add_layer, lambda: Queue(torch.zeros(2), persistent=False)),
    "annealed buffer": add_annealed_buffer,
    "growing queue": partial(add_layer, lambda: GrowingQueue(torch.zeros(2))),
    "queue as an entry": add_queue_as_entry,
    "extra state": partial(add_layer, Counter),
    "unpicklable entry": add_unpicklable_entry,
    "entry on rank 0": add_entry_on_rank_0,
}
"""With these, a fault may send the job back."""
