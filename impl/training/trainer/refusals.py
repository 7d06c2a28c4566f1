"""Refuses a Trainer that could not go on rightly after a fault, before it takes its first step.

The refused settings are DeepSpeed, FSDP, ``model_init``, ``auto_find_batch_size``, ``enable_jit_checkpoint``,
``ignore_data_skip``, ``use_seedable_sampler=False``, and TRL's ``peft_config``, which gives the Trainer another model.
An optimizer is refused if it has a ``state_dict`` of its own, or weights outside the model.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist

from rallypoint.impl.training.trainer.entries import KeptProgress
from rallypoint.impl.training.trainer.private_names import Feature, check_private_names

WITHOUT_ROUNDS = "Train without rounds, and resume with rallypoint.checkpoints.prepare_trainer"


def check_trainer(trainer: Any, state: Mapping[str, Any]) -> None:
    if not isinstance(state.get("trainer"), KeptProgress):
        raise TypeError("round.train needs a state of its own: call rounds(trainer_state(model), ...)")
    check_private_names(trainer, Feature.KEEPING)
    args = trainer.args
    unsupported = {
        "DeepSpeed": trainer.is_deepspeed_enabled,
        "FSDP": trainer.is_fsdp_enabled,
        "model_init": trainer.model_init,
        "auto_find_batch_size": args.auto_find_batch_size,
        "enable_jit_checkpoint": args.enable_jit_checkpoint,
        "ignore_data_skip": args.ignore_data_skip,
        "use_seedable_sampler=False": not args.accelerator_config.use_seedable_sampler,
    }
    for name, is_used in unsupported.items():
        if is_used:
            raise ValueError(f"round.train does not support {name}. {WITHOUT_ROUNDS}")
    if trainer.model is not state["model"]:
        raise ValueError(
            "the Trainer has another model than the one that was passed to trainer_state. "
            "Build the model before rounds. In place of peft_config, call transformers.set_seed and then "
            "peft.get_peft_model there, and pass the result to both"
        )
    if (args.process_index, args.world_size) != (dist.get_rank(), dist.get_world_size()):
        raise ValueError(
            f"the Trainer takes itself for rank {args.process_index} of {args.world_size}, and not for rank "
            f"{dist.get_rank()} of {dist.get_world_size()}. Build it inside `with round:`, "
            "and on CPUs give its TrainingArguments use_cpu=True"
        )


def check_optimizer(optimizer: torch.optim.Optimizer, model: torch.nn.Module) -> None:
    weights = set(map(id, model.parameters()))
    if any(id(weight) not in weights for group in optimizer.param_groups for weight in group["params"]):
        raise ValueError(f"round.train cannot keep an optimizer with weights outside the model. {WITHOUT_ROUNDS}")
    if type(optimizer).state_dict is not torch.optim.Optimizer.state_dict:
        raise ValueError(
            f"round.train cannot keep {type(optimizer).__name__}, which has a state_dict of its own. {WITHOUT_ROUNDS}"
        )
