"""Says which Trainers can be built anew around a model that is half trained.

After a plain restart, a Trainer's constructor sees the first weights, because the checkpoint is loaded later. In a kept
worker it sees trained ones, and may take them for a teacher or a reference. So only tested constructors keep a worker.

A subclass may override other methods than ``METHODS_BEFORE_LOADING``, such as ``compute_loss``. The workers are not
kept in these further cases:

* A callback of the script defines ``on_init_end``.
* TRL has another version than ``TESTED_TRL``, a quantized model, or one of ``UNTESTED_TRL_SETTINGS``.
* ``DPOTrainer`` has another adapter than LoRA with ``bias="none"``, or the script has named an adapter ``ref``.
"""

from __future__ import annotations

import sys
from typing import Any

DPO = "trl.trainer.dpo_trainer.DPOTrainer"
TRL_BASE = "trl.trainer.base_trainer._BaseTrainer"
TESTED_CLASSES = (
    "builtins.object",
    "transformers.trainer.Trainer",
    "transformers.trainer_seq2seq.Seq2SeqTrainer",
    "trl.trainer.sft_trainer.SFTTrainer",
    TRL_BASE,
    DPO,
)
TESTED_TRL = "1.21"
METHODS_BEFORE_LOADING = ("__init__", "train")
UNTESTED_TRL_SETTINGS = ("activation_offloading", "chat_template_path", "sync_ref_model")
"""With these, TRL's constructors change the model, or build something that the training changes."""


def is_instance(trainer: object, name: str) -> bool:
    """Return whether the Trainer is of the class with this full name, which need not be installed."""
    return name in map(_name_class, type(trainer).__mro__)


def find_untested(trainer: Any) -> str:
    """Return what would run on trained weights without having been tested for that, or ""."""
    for kind in type(trainer).__mro__:
        for method in METHODS_BEFORE_LOADING:
            if method in vars(kind) and _name_class(kind) not in TESTED_CLASSES:
                return f"{kind.__name__}.{method}"
    for callback in trainer.callback_handler.callbacks:
        hook = getattr(callback, "on_init_end", None)
        if hook and not str(getattr(hook, "__module__", "")).startswith("transformers."):
            return f"{type(callback).__name__}.on_init_end"
    if is_instance(trainer, TRL_BASE) and (condition := _find_untested_in_trl(trainer)):
        return f"the constructor of {type(trainer).__name__} with {condition}"
    return ""


def _find_untested_in_trl(trainer: Any) -> str:
    model = trainer.model
    if not (version := sys.modules["trl"].__version__).startswith(f"{TESTED_TRL}."):
        return f"TRL {version} in place of {TESTED_TRL}"
    if getattr(model, "is_quantized", False):
        return "a quantized model"
    adapters = getattr(model, "peft_config", {}).values()
    if is_instance(trainer, DPO) and any(each.peft_type != "LORA" or each.bias != "none" for each in adapters):
        return "another adapter than LoRA without biases"
    return next((name for name in UNTESTED_TRL_SETTINGS if getattr(trainer.args, name, None)), "")


def _name_class(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"
