"""Reads from torch and torch_npu how far a worker's collectives have come. The hook's native calls are all here."""

import gc
import sys
from _operator import itemgetter
from itertools import chain, starmap
from time import monotonic, thread_time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

FULL_DUMP_SHARE = 0.004  # A dump of all entries of a recorder keeps the GIL, so it gets only this share of the time.
C10D = "torch.distributed.distributed_c10d"
RECORDERS = {
    "gloo": ("torch._C._distributed_c10d", "_dump_fr_trace_json", {}),
    "nccl": ("torch._C._distributed_c10d", "_dump_nccl_trace_json", {}),
    "nccl2": ("torch._C._distributed_c10d", "_dump_fr_trace_json", {"backend": "nccl2"}),
    "hccl": ("torch_npu._C._distributed_c10d", "_dump_hccl_trace_json", {}),
}
RECORDER_ERRORS = (LookupError, TypeError, ValueError, RuntimeError, AttributeError)
DEVICES = {"cuda": "torch.cuda", "npu": "torch_npu.npu"}
GRAPHS = (("torch.cuda", "CUDAGraph"), ("torch_npu.npu", "NPUGraph"), ("torch.accelerator", "Graph"))


class Collectives:
    """What the hook knows about the process groups of its worker."""

    def __init__(self) -> None:
        self._entry_count = 0
        self._full_dump_due = 0.0
        self._graphs = 0, False
        self._frozen_count = gc.get_freeze_count()
        self._ended_groups: dict[str, set[str]] = {}
        self._forget_round()

    @property
    def total(self) -> int:
        """The number of collectives at the last reading."""
        return sum(self._counts.values())

    def begin_next_round(self) -> None:
        """Leave out the groups that this process has had so far."""
        self._ended_groups = {backend: set(_read_group_statuses(backend)) for backend in RECORDERS}
        self._forget_round()

    def _forget_round(self) -> None:
        self._counts: dict[str, int] = {}
        self._had_groups = False
        self._records: dict[str, dict[str, object]] = {}
        self._recorded_count = 0

    def read(self, is_exiting: bool) -> "dict[str, object]":
        """Return the arguments of ``make_status`` that concern collectives and devices."""
        counts, backends = _count_collectives()
        stands_still = counts == self._counts and not is_exiting
        self._counts = counts
        # Groups can come and go between two questions, but the exception hook of ``init_process_group`` stays.
        self._had_groups |= bool(counts) or getattr(sys.excepthook, "__module__", "") == C10D
        device = next((kind for kind, module in DEVICES.items() if find_loaded(module, "_initialized")), "")
        has_graphs = bool(device) and self._may_have_graphs()
        if not is_exiting:
            self._update_records(backends, stands_still, has_graphs)
        return {
            "uses_torch": C10D in sys.modules,
            "collectives": counts,
            "has_left_groups": self._had_groups and not counts,
            "records": self._records,
            "are_records_current": stands_still,
            "is_asynchronous": bool(backends - {"gloo"}),
            "has_graphs": has_graphs,
            "device": device,
        }

    def _update_records(self, backends: "set[str]", stands_still: bool, has_graphs: bool) -> None:
        """Read the flight recorders again, if that is due.

        While the training advances, they are read only each time that its count has doubled, to see which ones work.
        """
        count = self.total
        if stands_still or count >= 2 * self._recorded_count or backends != self._records.keys():
            records = {each: _read_recorder(each, self._ended_groups.get(each, set())) for each in sorted(backends)}
            if records.get("hccl") and stands_still and not has_graphs:  # A query of events would break a capture.
                try:
                    records["hccl"]["entries"] = self._count_hccl_entries()
                except RECORDER_ERRORS:
                    records["hccl"] = {}
            self._records, self._recorded_count = records, count

    def _count_hccl_entries(self) -> "tuple[int, int]":
        """Return how many operations were enqueued and completed. Only the entries show HCCL's sends and receives."""
        is_full, began = monotonic() >= self._full_dump_due, thread_time()
        entries = _dump_recorder("hccl", includeCollectives=True, onlyActive=not is_full).get("entries") or ()
        if is_full:
            self._full_dump_due = monotonic() + (thread_time() - began) / FULL_DUMP_SHARE
        self._entry_count = max([self._entry_count, *(entry["record_id"] + 1 for entry in entries)])
        return self._entry_count, self._entry_count - sum(entry["state"] != "completed" for entry in entries)

    def _may_have_graphs(self) -> bool:
        """Return whether an instance of one of the ``GRAPHS`` may exist.

        Each instance refers to its class, so the classes' reference counts tell when to repeat the slow search.
        """
        kinds = [kind for kind in starmap(find_loaded, GRAPHS) if isinstance(kind, type)]
        for kind in kinds:
            kinds += kind.__subclasses__()
        references, (known_references, has_graphs) = sum(map(sys.getrefcount, kinds)), self._graphs
        if references < known_references or (references > known_references and not has_graphs):
            has_graphs = not set(kinds).isdisjoint(map(type, chain.from_iterable(starmap(gc.get_referrers, [kinds]))))
            has_graphs |= gc.get_freeze_count() > self._frozen_count  # The search misses what the script has frozen.
        self._graphs = references, has_graphs
        return has_graphs


def find_loaded(module: str, name: str) -> "Any":
    """Return a name of a module, or None. This imports nothing, and the module may be only half imported."""
    return getattr(sys.modules.get(module), "__dict__", {}).get(name)


def _count_collectives() -> "tuple[dict[str, int], set[str]]":
    """Return the sequence number of each process group by its name, and the names of their backends."""
    world = find_loaded(C10D, "_world")
    counts: dict[str, int] = {}
    used: set[str] = set()
    for group, name in list(world.pg_names.items()) if world else ():
        for backend, count in _count_by_backend(group).items():
            if backend != "fake":  # It never waits for another rank.
                counts[str(name)] = counts.get(str(name), 0) + count
                used.add(backend)
    return counts, used


def _count_by_backend(group: "Any") -> "dict[str, int]":
    """Return the number of collectives for each backend of a group, or 0 for one that does not tell it.

    A group can have one backend for each kind of device.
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


def _dump_recorder(backend: str, **options: bool) -> "Any":
    module, function, arguments = RECORDERS[backend]
    return sys.modules["json"].loads(find_loaded(module, function)(**arguments, **options))


def _read_group_statuses(backend: str) -> "dict[str, Any]":
    """Return the flight recorder's status of each group. This reads no entry, and asks no device."""
    try:
        return dict(_dump_recorder(backend, includeCollectives=False)["pg_status"])
    except RECORDER_ERRORS:
        return {}


def _read_recorder(backend: str, ended_groups: "set[str]") -> "dict[str, object]":
    """Return the arguments of a ``Record``. The groups of earlier rounds would seem to wait for good."""
    numbers = itemgetter("last_enqueued_collective", "last_completed_collective")
    try:
        groups = _dump_recorder(backend, includeCollectives=False)["pg_status"]
        return {"groups": [tuple(map(int, numbers(groups[name]))) for name in groups if name not in ended_groups]}
    except RECORDER_ERRORS:
        return {}
