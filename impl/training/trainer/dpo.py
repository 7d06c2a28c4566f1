"""Gives TRL's DPOTrainer in each round the reference with which its training began.

Its constructor takes the reference from the model as that is now: it copies a trained adapter, or computes the data's
log-probabilities. So the first round's reference is a part of the kept state, and replaces that of later constructors.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from rallypoint.impl.training.rounds.digests import digest_leaves, is_dense, take_window

ADAPTER = "ref"
COLUMNS = ["ref_chosen_logps", "ref_rejected_logps"]


def read_reference(trainer: Any) -> dict[str, Any]:
    precomputed = (trainer.train_dataset, trainer.eval_dataset) if trainer.args.precompute_ref_log_probs else ()
    return {
        "model": _digest_model(trainer.ref_model),
        "adapter": {name: weight.to("cpu", copy=True) for name, weight in _list_adapter(trainer.model).items()},
        "columns": [_read_columns(data) for data in precomputed],
        "cache": trainer._precompute_model_hash,
    }


def can_restore(trainer: Any, reference: Mapping[str, Any]) -> bool:
    """Return whether this Trainer can get that reference. A whole model is not kept, so it must be equal."""
    has_same_model: bool = reference["model"] == _digest_model(trainer.ref_model)
    return has_same_model and reference["adapter"].keys() <= _list_adapter(trainer.model).keys()


def restore_reference(trainer: Any, reference: Mapping[str, Any]) -> None:
    if not reference["adapter"]:  # The reference is the model without any adapter.
        remove_adapter(trainer.model)
    for name, weight in _list_adapter(trainer.model).items():
        weight.copy_(reference["adapter"][name])
    if reference["columns"]:
        of_training, of_evaluation = reference["columns"]
        trainer.train_dataset = _replace_columns(trainer.train_dataset, of_training)
        trainer.eval_dataset = _replace_columns(trainer.eval_dataset, of_evaluation)
    trainer._precompute_model_hash = reference["cache"]  # It names the files in which TRL looks for such columns.


def has_adapter(model: Any) -> bool:
    return ADAPTER in getattr(model, "peft_config", ())


def is_in_adapter(model: Any, key: str) -> bool:
    return ADAPTER in key.split(".") and has_adapter(model)


def remove_adapter(model: Any) -> None:
    if has_adapter(model):
        model.delete_adapter(ADAPTER)


def _list_adapter(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {name: weight.detach() for name, weight in model.named_parameters() if is_in_adapter(model, name)}


def _digest_model(model: torch.nn.Module | None) -> int:
    weights = () if model is None else model.named_parameters()
    return digest_leaves((name, take_window(weight)) for name, weight in weights if is_dense(weight))


def _read_columns(data: Any) -> Any:
    """Return the log-probabilities of a data set, or those of each one in a dictionary."""
    if isinstance(data, Mapping):
        return {name: _read_columns(each) for name, each in data.items()}
    has_columns = set(COLUMNS).issubset(getattr(data, "column_names", None) or ())
    return data.select_columns(COLUMNS).to_dict() if has_columns else {}


def _replace_columns(data: Any, columns: Mapping[str, Any]) -> Any:
    if isinstance(data, Mapping):
        return {name: _replace_columns(each, columns[name]) for name, each in data.items()}
    for name, values in columns.items():
        data = data.remove_columns(name).add_column(name, values, feature=data.features[name])
    return data
