"""Reads from torch and torch_npu how far a worker's collectives have come. The hook's native calls are all here.

Each call says why it is safe beside the training. Where that is not known, it is left out, and its evidence is unknown.

The hook reads only the counters of the process groups and of the flight recorders, and asks no device. It leaves a
recorder alone while a thread is in a call that may create a group or begin its first collective. It knows such calls by
their names, so it can miss one that a native extension of the user makes.

From ROCm 7 on, it does not read the recorder of ``nccl``. A script that calls ``gc.freeze()`` hides its graphs, so it
is assumed to have some.
"""

import gc
import os
import sys
from _operator import attrgetter, itemgetter, methodcaller
from itertools import chain, starmap

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from functools import partial
    from types import CodeType
    from typing import Any

    Position = tuple[CodeType, int]
    """The code and the instruction of a thread's innermost frame."""
else:
    from _functools import partial

C10D = "torch.distributed.distributed_c10d"
TORCH_BINDINGS = "torch._C._distributed_c10d"
NPU_BINDINGS = "torch_npu._C._distributed_c10d"
RECORDERS = {
    "gloo": (TORCH_BINDINGS, "_dump_fr_trace_json", {}),
    "nccl": (TORCH_BINDINGS, "_dump_nccl_trace_json", {}),
    "nccl2": (TORCH_BINDINGS, "_dump_fr_trace_json", {"backend": "nccl2"}),
    "hccl": (NPU_BINDINGS, "_dump_hccl_trace_json", {}),
}
RECORDER_ERRORS = (LookupError, TypeError, ValueError, RuntimeError, AttributeError)
READ_ATTEMPTS = 3
MAX_KNOWN_CALLS = 1000
GROUP_CALLS = (
    *("reduce", "gather", "scatter", "broadcast", "alltoall", "all_to_all", "barrier", "coalesc", "isend"),
    *("ProcessGroup", "_group", "_comm", "eager_connect", "verify_params"),
)
"""Parts of the names of the native functions that begin an operation, or create a group or a communicator."""
DEVICES = {"cuda": "torch.cuda", "npu": "torch_npu.npu"}
GRAPHS = (("torch.cuda", "CUDAGraph"), ("torch_npu.npu", "NPUGraph"), ("torch.accelerator", "Graph"))
DDP = ("torch.nn.parallel.distributed", "DistributedDataParallel")


class Collectives:
    """What the hook knows about the process groups of its worker."""

    def __init__(self) -> None:
        self._graphs, self._ddp_models = _Instances(*GRAPHS), _Instances(DDP)
        self._statuses: dict[str, dict[str, tuple[int, ...]]] = {backend: {} for backend in RECORDERS}
        self._known_calls: dict[Position, tuple[set[str], bool]] = {}
        self._transfers = _Transfers()
        self._inherited_hook = sys.excepthook  # A fork has that of its parent's groups.
        self._forget_round()

    @property
    def total(self) -> int:
        """The number of collectives at the last reading."""
        return sum(self._counts.values())

    def begin_next_round(self) -> None:
        """Leave out the groups that this process has had so far. They would seem to wait for good."""
        for backend in RECORDERS:
            self._read_recorder(backend, has_new_group=True)
        self._forget_round()

    def _forget_round(self) -> None:
        self._ended_groups = {backend: set(statuses) for backend, statuses in self._statuses.items()}
        self._counts: dict[str, int] = {}
        self._had_groups = False
        self._records: dict[str, dict[str, object]] = {}
        self._recorded_count = self._transfers.count = 0
        self._transfers.watch()

    def read(self, is_exiting: bool) -> "dict[str, object]":
        """Return the arguments of ``make_status`` that concern collectives and devices."""
        self._transfers.watch()
        counts, backends = _count_collectives()
        stands_still = counts == self._counts and not is_exiting
        self._counts = counts
        # Groups can come and go between two questions, but the exception hook of ``init_process_group`` stays.
        has_new_hook = sys.excepthook is not self._inherited_hook
        self._had_groups |= bool(counts) or (has_new_hook and getattr(sys.excepthook, "__module__", "") == C10D)
        device = next((kind for kind, module in DEVICES.items() if find_loaded(module, "_initialized")), "")
        # While the training advances, the recorders are read only when its count has doubled, to see which ones work.
        is_due = stands_still or self.total >= 2 * self._recorded_count or backends.keys() != self._records.keys()
        is_read = is_due and not is_exiting and self._read_recorders(backends)
        return {
            "uses_torch": C10D in sys.modules,
            "collectives": counts,
            "has_left_groups": self._had_groups and not counts,
            "records": self._records,
            "are_records_current": stands_still and is_read,
            "is_asynchronous": bool(backends.keys() - {"gloo"}),
            "has_graphs": bool(device) and self._graphs.may_exist(),
            "device": device,
            "transfers": self._transfers.count,
        }

    def _list_statuses(self, backend: str) -> "list[tuple[int, ...]]":
        statuses = self._statuses.get(backend, {})
        return [numbers for name, numbers in statuses.items() if name not in self._ended_groups[backend]]

    def _read_recorders(self, backends: "dict[str, list[int]]") -> bool:
        """Return whether all were read. An unused one is not, because it takes its size at its first use."""
        for backend, counts in backends.items():
            has_new_group = min(counts) < 2 or len(self._list_statuses(backend)) < len(counts)
            if backend in RECORDERS and any(counts) and not self._read_recorder(backend, has_new_group):
                return False
        self._records = {backend: {"groups": self._list_statuses(backend)} for backend in sorted(backends)}
        self._recorded_count = self.total
        return True

    def _read_recorder(self, backend: str, has_new_group: bool) -> bool:
        """Read the last enqueued and completed number of each group. Return False if that is not safe at the moment.

        The recorder is never freed, and owns these numbers, so no watchdog, abort or end of a group matters. Its
        entries are never read: they point to events that are freed without notice if no watchdog follows the operation,
        as after an exception. It walks its tables of groups without a lock, so no thread may be about to add to them.
        """
        module, function, arguments = RECORDERS[backend]
        numbers = itemgetter("last_enqueued_collective", "last_completed_collective")
        if backend == "nccl" and _dumps_communicators():
            return True
        try:
            dump = partial(find_loaded(module, function), **arguments, includeCollectives=False)
            text = _call_unless(lambda position: self._may_add_group(position, has_new_group), dump)
            if text is None:
                return False
            statuses = sys.modules["json"].loads(text)["pg_status"]
            self._statuses[backend] = {name: tuple(map(int, numbers(status))) for name, status in statuses.items()}
        except RECORDER_ERRORS:
            self._statuses[backend] = {}
        return True

    def _may_add_group(self, position: "Position", has_new_group: bool) -> bool:
        """Return whether a thread may be in a native call that enters a group or a communicator into a recorder."""
        if len(self._known_calls) > MAX_KNOWN_CALLS:
            self._known_calls.clear()
        if position not in self._known_calls:  # That is so slow that a busy thread moves on meanwhile.
            self._known_calls[position] = _describe_call(*position)
        code, (callee, has_list) = position[0], self._known_calls[position]
        file = code.co_filename
        if any(part in name for name in callee for part in GROUP_CALLS):
            return True
        if has_list and not callee.isdisjoint(("send", "recv")):  # Unlike a socket, a group takes a list.
            return True
        if file.endswith("/distributed/distributed_c10d.py"):
            return "group" in code.co_name and code.co_name != "destroy_process_group"
        if file.endswith("/torch/_ops.py"):  # The operator may be a functional collective.
            return has_new_group
        is_in_reducer = "run_backward" in callee or "/torch/nn/parallel/" in file
        return has_new_group and is_in_reducer and self._ddp_models.may_exist()


class _Instances:
    """Tells whether classes, which are given by module and name, have instances."""

    def __init__(self, *names: "tuple[str, str]") -> None:
        self._names = names
        self._references, self._exist = 0, False
        self._frozen_count = gc.get_freeze_count()

    def may_exist(self) -> bool:
        """Each instance refers to its class, so the classes' reference counts tell when to repeat the slow search."""
        kinds = [kind for kind in starmap(find_loaded, self._names) if isinstance(kind, type)]
        for kind in kinds:
            kinds += kind.__subclasses__()
        references = sum(map(sys.getrefcount, kinds))
        if references < self._references or (references > self._references and not self._exist):
            referrers = chain.from_iterable(starmap(gc.get_referrers, [kinds]))
            self._exist = not set(kinds).isdisjoint(map(type, referrers))
            self._exist |= gc.get_freeze_count() > self._frozen_count  # The search misses what the script has frozen.
        self._references = references
        return self._exist


class _Transfers:
    """Counts sends and receives beside HCCL's recorder, in whose numbers a rank that waits for one looks idle."""

    def __init__(self) -> None:
        self.count = 0
        self._is_watching = False

    def watch(self) -> None:
        """Begin to count, once that is needed."""
        if self._is_watching or "TORCH_HCCL_TRACE_BUFFER_SIZE" not in os.environ:
            return
        kinds = [find_loaded(NPU_BINDINGS, "ProcessGroupHCCL"), find_loaded(TORCH_BINDINGS, "ProcessGroup")]
        if all(hasattr(kind, name) for kind in kinds for name in ("send", "recv")):
            self._is_watching = True
            for kind in kinds:
                kind.send, kind.recv = _CountedMethod(kind, "send", self), _CountedMethod(kind, "recv", self)


class _CountedMethod:
    """Counts how often a method is looked up. The call itself goes to the original, so it sees no tensor."""

    def __init__(self, kind: type, name: str, transfers: _Transfers) -> None:
        self._method = next(vars(each)[name] for each in kind.__mro__ if name in vars(each))
        self._transfers = transfers

    def __get__(self, instance: object, kind: "type | None" = None) -> object:
        self._transfers.count += instance is not None
        return self._method.__get__(instance, kind)


def find_loaded(module: str, name: str) -> "Any":
    """Return a name of a module, or None. This imports nothing, and the module may be only half imported."""
    return getattr(sys.modules.get(module), "__dict__", {}).get(name)


def list_at_once(values: "Iterator[Any]") -> "list[Any]":
    """Run a chain of iterators that looks at other threads. CPython 3.11 deadlocks if it collects garbage meanwhile."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        return list(values)
    finally:
        if was_enabled:
            gc.enable()


def _count_collectives() -> "tuple[dict[str, int], dict[str, list[int]]]":
    """Return the number of collectives of each process group by its name, and those of each backend's groups."""
    world = find_loaded(C10D, "_world")
    counts: dict[str, int] = {}
    backends: dict[str, list[int]] = {}
    for group, name in list(world.pg_names.items()) if world else ():
        for backend, count in _count_by_backend(group).items():
            if backend != "fake":  # It never waits for another rank.
                counts[str(name)] = counts.get(str(name), 0) + count
                backends.setdefault(backend, []).append(count)
    return counts, backends


def _count_by_backend(group: "Any") -> "dict[str, int]":
    """Return the number of collectives for each backend of a group, or 0 for one that does not tell it.

    A group gets its backends before it is registered, and they live as long as the references here. The name is a
    constant and the number is a plain field, so neither touches a communicator, even after an abort or a shutdown.
    """
    counts = {}
    try:
        backends = {backend.name(): backend for backend in map(group._get_backend, group._device_types)}
    except (RuntimeError, AttributeError):
        backends = {}
    for name, backend in backends.items():
        try:
            counts[name] = int(backend._get_sequence_number_for_group())
        except (RuntimeError, AttributeError):
            counts[name] = 0
    return counts or {"unknown": 0}


def _dumps_communicators() -> bool:
    """From ROCm 7 on, NCCL's recorder may also look into each communicator, while another thread could destroy it."""
    return not (find_loaded("torch.version", "hip") or "6.").startswith("6.")


def _call_unless(is_unsafe: "Callable[[Position], bool]", function: "Callable[[], Any]") -> "Any":
    """Call a native function that keeps the GIL, or return None if a thread is at an unsafe position.

    One chain of built-in iterators sees that no thread has moved and makes the call. So none can begin another call.
    """

    def find_positions() -> "Iterator[frozenset[Position]]":
        frames = map(methodcaller("values"), starmap(sys._current_frames, [()]))
        positions: Any = map(partial(map, attrgetter("f_code", "f_lasti")), frames)
        return map(frozenset, positions)

    for _ in range(READ_ATTEMPTS):
        [positions] = list_at_once(find_positions())
        if any(map(is_unsafe, positions)):
            return None
        no_arguments = {positions: ()}.__getitem__
        if results := list_at_once(starmap(function, map(no_arguments, filter(positions.__eq__, find_positions())))):
            return results[0]
    return None


def _describe_call(code: "CodeType", offset: int) -> "tuple[set[str], bool]":
    """Return names among which is that of the function that this instruction calls, and whether it gets a new list.

    It goes back through the arguments until the stack is as low as it will be after the call. A branch among the
    arguments hides that height, so all names of the code count then.
    """
    dis = sys.modules["dis"]  # torch imports it.
    instructions = [each for each in dis.get_instructions(code) if each.offset <= offset]
    names: set[str] = set()
    has_list, height = False, 0
    if not instructions or "CALL" not in instructions[-1].opname:
        return names, has_list
    for later, earlier in zip(instructions[::-1], instructions[-2::-1], strict=False):
        if "JUMP" in earlier.opname:
            return set(code.co_names), True
        height -= dis.stack_effect(later.opcode, later.arg)
        has_list |= earlier.opname == "BUILD_LIST"
        if height <= 1 and earlier.opcode in dis.hasname:
            names.add(earlier.argval)
        if height <= 0:
            break
    return names, has_list
