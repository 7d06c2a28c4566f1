"""A process group that the script has created before ``rounds``, as Hugging Face's ``TrainingArguments`` does.

Every new worker creates that group again, and waits in it for all ranks. So a kept worker joins it first, and then its
peers. The round's own group then replaces it.

With such a group, the workers are not kept in these cases, and the log says so:

* The script communicates in that group, creates further groups, or passes a store or a ``device_id``.
* The worker starts as the only one of its job.
* The group uses gloo, and torch is older than 2.9 or ``TORCH_GLOO_LAZY_INIT`` is set.
"""

from __future__ import annotations

import os
import sys
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, TCPStore, distributed_c10d  # type: ignore[attr-defined]

LAZY_VARIABLE, LAZY_VALUE = "TORCH_GLOO_LAZY_INIT", "Yes"
"""gloo then waits for no peer. The unusual spelling tells this module's value from that of a user."""
UNTOUCHED = "parse the arguments and create process groups only inside `with round:`"


class EarlyGroup:
    """Notes what exists when the script calls ``rounds``. Without such a group, its methods do nothing."""

    def __init__(self) -> None:
        self._backend = dist.get_backend_config() if dist.is_initialized() else ""
        self._accelerate = dict(_find_state_of_accelerate())
        if os.environ.get(LAZY_VARIABLE) == LAZY_VALUE:
            del os.environ[LAZY_VARIABLE]

    def find_obstacle(self) -> str:
        """Return why a kept worker could not do what a new one expects of it before ``rounds``, or ""."""
        if (self._backend or self._accelerate) and os.environ.get("WORLD_SIZE") == "1":
            return f"a single worker cannot tell what several would do before rounds. To keep it, {UNTOUCHED}"
        if not self._backend:
            return ""
        if _may_have_communicated():
            return (
                "the script has used a process group before rounds, where a new worker would wait in vain. "
                "To keep them, move barriers such as main_process_first into `with round:`"
            )
        can_wait_for_nobody = "gloo" not in self._backend or (
            torch.__version__ >= "2.9" and not os.getenv(LAZY_VARIABLE)
        )
        if not (can_wait_for_nobody and _is_ordinary()):
            return f"the process group from before rounds cannot be created again. To keep them, {UNTOUCHED}"
        return ""

    def join(self) -> None:
        """Create the group together with this round's new workers, unless this worker is one of them."""
        if self._backend and not dist.is_initialized():
            dist.init_process_group(self._backend)

    def choose_variables(self) -> dict[str, str]:
        """Return the further variables of a worker that starts anew now. Its peers join the group once in a round."""
        return {LAZY_VARIABLE: LAZY_VALUE} if self._backend and dist.is_initialized() else {}

    def update_arguments(self) -> None:
        """Give this round's rank and size to the ``TrainingArguments`` from before ``rounds``, which ask accelerate."""
        if self._backend and self._accelerate.get("backend"):
            place = {"process_index": dist.get_rank(), "num_processes": dist.get_world_size()}
            _find_state_of_accelerate().update(self._accelerate | place)


def _find_state_of_accelerate() -> Any:
    module = sys.modules.get("accelerate.state")
    return module.PartialState._shared_state if module else {}


def _may_have_communicated() -> bool:
    group: Any = dist.group.WORLD
    try:
        return any(group._get_backend(each)._get_sequence_number_for_group() for each in group._device_types)
    except (AttributeError, RuntimeError):
        return True


def _is_ordinary() -> bool:
    """Return whether there is only the default group, in the workers' store, and without an eager communicator."""
    group: Any = dist.group.WORLD
    store = distributed_c10d._get_default_store()
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    is_in_store = isinstance(store, TCPStore) and str(store.port) == os.environ["MASTER_PORT"]
    return is_in_store and len(distributed_c10d._world.pg_names) == 1 and group.bound_device_id is None
