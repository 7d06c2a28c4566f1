"""The emulated operations, as functions of the device.

rallypoint/npu/README.md lists them by these names.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from typing import Any

import torch

WHOLE = (torch.int8, torch.uint8, torch.int16, torch.int32, torch.int64)
REAL = (torch.float16, torch.bfloat16, torch.float32)  # torch_npu converts float64 to float32 on these devices.
EVERY = (*WHOLE, *REAL, torch.bool)
VALUES = [0, 1, 2, 3, 5, 100]


def tensor(device: str, dtype: torch.dtype, values: list[Any] = VALUES) -> torch.Tensor:
    return torch.tensor(values).to(dtype).to(device)


def copies(device: str) -> Any:
    return [tensor(device, dtype).clone().cpu() for dtype in (*EVERY, torch.complex64)]


def strided_copies(device: str) -> Any:
    square = torch.arange(12).reshape(3, 4).to(device)
    target = torch.zeros(4, 3, dtype=torch.int64).to(device)
    target[1:, ::2] = square.t()[1:, ::2]
    return [square.t().contiguous(), square[:, 1:3].contiguous(), square[1].expand(2, 4).contiguous(), target]


def casts(device: str) -> Any:
    pairs = [(a, b) for a in EVERY for b in EVERY]
    return [tensor(device, a).to(b) for a, b in pairs]


def roundings(device: str) -> Any:
    awkward = [1 + 2**-11, 1 + 3 * 2**-11, 65519.0, 65520.0, 6e-8, 2.9e-8, 3e-8, -1e-5, 1e38, 3.4e38, float("inf")]
    return [torch.tensor(awkward).to(device).to(dtype).float() for dtype in REAL]


def fills(device: str) -> Any:
    made = [torch.zeros(2, 3, dtype=d, device=device) for d in EVERY]
    made += [torch.ones(2, 3, dtype=d, device=device) for d in EVERY]
    made += [torch.full((5,), 3, dtype=d, device=device) for d in (*WHOLE, *REAL)]
    made += [torch.zeros_like(tensor(device, d)) for d in EVERY]
    made += [torch.empty(4, dtype=d, device=device).fill_(7) for d in (*WHOLE, *REAL)]
    return made + [tensor(device, d).zero_() for d in EVERY]


def arithmetic(device: str) -> Any:
    made = []
    for dtype in (*WHOLE, *REAL):
        a, b = tensor(device, dtype), tensor(device, dtype, [1, 2, 3, 100, 0, 100])
        made += [a + b, a - b, a * b, a + 3, a - 3, a * 3, torch.add(a, b, alpha=2), torch.sub(a, b, alpha=2)]
        c = a.clone()
        c += b
        c *= b
        c -= 1
        made.append(c)
    truth = tensor(device, torch.bool)
    half, whole = tensor(device, torch.float16), tensor(device, torch.int32, [70000] * 6)
    made += [half + whole, half * whole, half - whole]  # These integers overflow to infinity in float16.
    other = tensor(device, torch.bool, [0, 0, 1, 0, 1, 1])
    made += [other + truth, other.clone().add_(truth), other.logical_or(whole), other.clone().logical_or_(half)]
    return [*made, truth + truth, truth * truth, torch.add(truth, truth, alpha=-1)]


def broadcasts(device: str) -> Any:
    column, row = torch.arange(3).reshape(3, 1).to(device), torch.arange(4).to(device)
    return [column + row, column * row, column - row, (column.float() * 0.5) + row.float(), column < row]


def numbers(device: str) -> Any:
    """Python's numbers have 64 bits, and torch rounds them before it calculates."""
    made = []
    for dtype in REAL:
        a = torch.tensor([0.1, 1.0, 2.5, -3.3], dtype=dtype).to(device)
        made += [a + 0.1, a * 0.1, a - 0.1, a == 0.1, a > 0.1, a <= 1]
    return made


def comparisons(device: str) -> Any:
    made = []
    for dtype in EVERY:
        a, b = tensor(device, dtype), tensor(device, dtype, [1, 1, 2, 0, 5, 99])
        made += [a == b, a != b, a < b, a <= b, a > b, a >= b, a == 1, a > 2]
    # A number, or a tensor without dimensions, is first converted to the type of the others.
    a, far = tensor(device, torch.uint8), torch.tensor(257, dtype=torch.int16).to(device)
    return [*made, a == -255, a < 1000, a == far, far > a, tensor(device, torch.int32) < far]


def concatenations(device: str) -> Any:
    a, b = torch.arange(6).reshape(2, 3).to(device), torch.arange(6, 12).reshape(2, 3).to(device)
    return [torch.cat([a, b]), torch.cat([a, b], dim=1), torch.cat([a[:, :1], b, a], dim=-1)]


def paddings(device: str) -> Any:
    a = torch.arange(6).reshape(2, 3).to(device)
    pad = torch.nn.functional.pad
    return [pad(a, (0, 2)), pad(a, (1, 2, 3, 0), value=9), pad(a.float(), (0, 29), value=0.5)]


def sums(device: str) -> Any:
    made = []
    for dtype in (*WHOLE, *REAL):
        a = tensor(device, dtype, [[1, 2, 3], [4, 5, 6]])
        made += [a.sum(), a.sum(0), a.sum(1), a.sum(-1, keepdim=True), a.sum((0, 1))]
    large = tensor(device, torch.int32, [70000, -70000, 100000])
    return [*made, large.sum(), large.sum(dtype=torch.float16), large[:0].sum()]


def maxima(device: str) -> Any:
    inputs = [tensor(device, dtype, [[0, 9, 3], [4, 5, 6]]) for dtype in EVERY]
    inputs += [a.t()[::2] for a in inputs] + [a[1, 1] for a in inputs]
    inputs += [tensor(device, torch.int64, [2**60, 2**60 + 1]), tensor(device, torch.float32, [-3, -1, -2])]
    return [*(a.max() for a in inputs), tensor(device, torch.float32, [1, torch.nan, 2]).max().cpu().isnan()]


OPERATIONS: dict[str, Callable[[str], Any]] = {
    "copy": copies,
    "copy of views": strided_copies,
    "cast": casts,
    "rounding": roundings,
    "zeros, ones, full, fill_, zero_": fills,
    "+, -, *": arithmetic,
    "broadcasting": broadcasts,
    "Python numbers": numbers,
    "==, !=, <, <=, >, >=": comparisons,
    "cat": concatenations,
    "pad": paddings,
    "sum": sums,
    "max": maxima,
}


def results(name: str, device: str) -> list[str]:
    """Describe each resulting tensor exactly, with its type and shape."""
    tensors = [one.cpu() for one in OPERATIONS[name](device)]
    return [f"{one.dtype} {list(one.shape)} {one.tolist()}" for one in tensors]


def run_all() -> dict[str, Any]:
    """Run each operation in a fork, so that a refusal does not affect the others."""
    found = {}
    for name in OPERATIONS:
        reading, writing = os.pipe()
        if os.fork() == 0:
            try:
                answer: Any = results(name, "npu:1")
            except RuntimeError as error:
                answer = str(error).splitlines()[0]
            with os.fdopen(writing, "w") as pipe:
                json.dump(answer, pipe)
            os._exit(0)
        os.close(writing)
        with os.fdopen(reading) as pipe:
            found[name] = json.load(pipe)
        os.wait()
    return found
