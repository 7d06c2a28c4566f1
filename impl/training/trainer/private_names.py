"""The names of Trainer that transformers does not document, and that this adapter calls, reads or replaces."""

from __future__ import annotations

import sys
from enum import IntEnum, auto
from typing import NamedTuple


class Feature(IntEnum):
    """Each of these also needs the names of those before it. It may use later ones where a Trainer has them."""

    SAVING = auto()
    RESIZING = auto()
    KEEPING = auto()


class Needs(NamedTuple):
    purpose: str
    oldest_version: str
    names: tuple[str, ...]
    late_names: tuple[str, ...] = ()
    """A Trainer has these only from ``on_train_begin`` on."""


NEWEST_VERSION = "5.27.1"
PRIVATE_NAMES = {
    Feature.SAVING: Needs(
        "prepare_trainer",
        "4.50.0",
        ("_get_output_dir", "_inner_training_loop", "_save_checkpoint", "_train_batch_size", "control"),
    ),
    Feature.RESIZING: Needs(
        "that conversion",
        "5.3.0",
        (
            "_finalize_training",
            "_get_train_sampler",
            "_init_training_state",
            "is_deepspeed_enabled",
            "set_initial_training_values",
        ),
    ),
    Feature.KEEPING: Needs(
        "round.train",
        "5.19.0",
        (
            "_get_grad_norm",
            "_get_learning_rate",
            "_load_callback_state",
            "_load_from_checkpoint",
            "_load_optimizer_and_scheduler",
            "_load_rng_state",
            "_maybe_log_save_evaluate",
            "_push_from_checkpoint",
            "_run_epoch",
            "accelerator",
            "callback_handler",
            "current_flos",
            "get_batch_samples",
            "is_fsdp_enabled",
        ),
        late_names=("_globalstep_last_logged", "_initial_global_step", "_total_loss_scalar", "_tr_loss"),
    ),
}


def list_missing(trainer: object, feature: Feature, *, has_begun: bool = False) -> list[str]:
    rows = [PRIVATE_NAMES[each] for each in Feature if each <= feature]
    names = [name for row in rows for name in row.names + (row.late_names if has_begun else ())]
    return [name for name in names if not hasattr(trainer, name)]


def describe_versions(feature: Feature) -> str:
    needs = PRIVATE_NAMES[feature]
    installed = getattr(sys.modules.get("transformers"), "__version__", None)
    working = f"{needs.purpose} works with transformers {needs.oldest_version} to {NEWEST_VERSION}"
    return f"{working}, and this is {installed}" if installed else working


def check_private_names(trainer: object, feature: Feature, *, has_begun: bool = False) -> None:
    if missing := list_missing(trainer, feature, has_begun=has_begun):
        raise TypeError(
            f"{type(trainer).__name__} lacks {', '.join(missing)}: pass a transformers.Trainer of a supported version. "
            + describe_versions(feature)
        )
