"""Runs operations beyond the emulated ones on an NPU, each in a fork.

An outcome is "same" if it equals that on a CPU, or "refused". Anything else is data that the emulation has made up.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable
from typing import Any

import torch

HANG_S = 60
Operation = Callable[[torch.Tensor, torch.Tensor], Any]

OPERATIONS: dict[str, Operation] = {
    "matmul": lambda a, b: a @ b,
    "linear": torch.nn.functional.linear,
    "exp": lambda a, b: a.exp(),
    "abs": lambda a, b: a.abs(),
    "neg": lambda a, b: -a,
    "div": lambda a, b: a / b,
    "pow": lambda a, b: a**2,
    "sqrt": lambda a, b: a.sqrt(),
    "mean": lambda a, b: a.mean(),
    "max along a dimension": lambda a, b: a.max(0).values,
    "argmax": lambda a, b: a.argmax(),
    "sort": lambda a, b: a.sort().values,
    "topk": lambda a, b: a.topk(2).values,
    "cumsum": lambda a, b: a.cumsum(0),
    "softmax": lambda a, b: a.softmax(0),
    "relu": lambda a, b: a.relu(),
    "where": lambda a, b: torch.where(a > b, a, b),
    "masked": lambda a, b: a[a > 1],
    "index": lambda a, b: a[torch.tensor([1, 0], device=a.device)],
    "index_put": lambda a, b: a.index_put((torch.tensor([1], device=a.device),), torch.tensor(9.0, device=a.device)),
    "gather": lambda a, b: a.gather(0, torch.zeros(1, 3, dtype=torch.int64, device=a.device)),
    "arange": lambda a, b: torch.arange(5, device=a.device),
    "linspace": lambda a, b: torch.linspace(0, 1, 5, device=a.device),
    "eye": lambda a, b: torch.eye(3, device=a.device),
    "stack": lambda a, b: torch.stack([a, b]),
    "equal": lambda a, b: torch.tensor(float(torch.equal(a, b))),
    "all": lambda a, b: (a > 0).all(),
    "any": lambda a, b: (a > 0).any(),
    "nonzero": lambda a, b: a.nonzero(),
    "tril": lambda a, b: a.tril(),
    "norm": lambda a, b: a.norm(),
    "flip": lambda a, b: a.flip(0),
    "repeat": lambda a, b: a.repeat(2, 2),
    "isnan": lambda a, b: a.isnan(),
    "clamp": lambda a, b: a.clamp(1, 2),
    "round": lambda a, b: a.round(),
    "complex product": lambda a, b: (a.to(torch.complex64) * b.to(torch.complex64)).real,
    "infinity as a whole number": lambda a, b: (a * torch.inf).to(torch.int32),
    "gradient": lambda a, b: torch.autograd.grad((a.requires_grad_() * b).sum(), a)[0],
}


# These operations are invalid, so a CPU refuses them, too.
OPERATIONS |= {
    "copy of another shape": lambda a, b: a.clone().copy_(b[:2]),
    "sum in place with another shape": lambda a, b: a[0].clone().add_(b),
    "product in place with nothing": lambda a, b: a.clone().mul_(b[:0]),
    "cat of other shapes": lambda a, b: torch.cat([a, b[:, :1]]),
    "cat of other dimensions": lambda a, b: torch.cat([a, b[0]]),
    "half added to a whole number": lambda a, b: a.to(torch.int32).add_(0.5),
    "difference of truth values": lambda a, b: (a > 1) - (b > 1),
    "a number too large to fill in": lambda a, b: a.to(torch.uint8).fill_(1000),
}


def refused_before(a: torch.Tensor, b: torch.Tensor) -> Any:
    """After an unnoticed refusal, even data that is already on the device cannot be read."""
    with contextlib.suppress(RuntimeError):
        (a @ b).cpu()
    return a.cpu()


def refused_again(a: torch.Tensor, b: torch.Tensor) -> Any:
    """torch_npu raises an error of its queue only once. Then it skips queued work, and would return stale memory."""
    with contextlib.suppress(RuntimeError):
        (a @ b).cpu()
    return (a + b).cpu()


def refused_unseen(a: torch.Tensor, b: torch.Tensor) -> Any:
    """When a queued operator is refused, those behind it fail, too."""
    c = a @ b
    return (c * 0 + a).cpu()


OPERATIONS["after a refusal"] = refused_before
OPERATIONS["an operation after a refusal"] = refused_again
OPERATIONS["behind a refusal"] = refused_unseen


def operands(device: str) -> tuple[torch.Tensor, torch.Tensor]:
    a = torch.tensor([[3.0, 1.0, 2.0], [0.5, 2.0, 8.0], [1.0, 1.0, 4.0]])
    return a.to(device), a.t().contiguous().to(device)


def result(operation: Operation, device: str) -> torch.Tensor | None:
    """Return the operation's result, or None if it is refused."""
    try:
        found: torch.Tensor = operation(*operands(device)).detach().cpu()
    except RuntimeError:
        return None
    return found


def outcome(operation: Operation) -> str:
    expected, given = result(operation, "cpu"), result(operation, "npu:0")
    if given is None:
        return "refused" if expected is not None else "same"
    same = expected is not None and given.dtype == expected.dtype and given.tolist() == expected.tolist()
    return "same" if same else f"{given} where {expected} is due"


def outcome_in_fork(operation: Operation, tries: int = 2) -> str:
    """torch_npu's queue ends its thread after an error, and can then miss a caller that waits for it. That is rare."""
    reading, writing = os.pipe()
    if os.fork() == 0:
        signal.alarm(HANG_S)
        with os.fdopen(writing, "w") as pipe:
            pipe.write(outcome(operation))
        os._exit(0)
    os.close(writing)
    with os.fdopen(reading) as pipe:
        found = pipe.read()
    _, status = os.wait()
    if os.waitstatus_to_exitcode(status) == -signal.SIGALRM and tries > 1:
        return outcome_in_fork(operation, tries - 1)
    return found or f"ended with {status}"
