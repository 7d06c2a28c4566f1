"""A Trainer is built anew around trained weights in each round, and still ends with the results of a plain one."""

import copy
import importlib
import os
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import torch
from forked_workers import ForkedJob
from frameworks import needs_frameworks
from trainer_faults import import_trainer, inject

from rallypoint.testing.processes.network import isolated
from rallypoint.worker import rounds, trainer_state

pytestmark = [pytest.mark.ci, needs_frameworks]
WORDS = ["pad", "end", *(f"w{number}" for number in range(14))]
COLUMNS = {"SFT": ["text"], "Seq2Seq": ["input_ids", "labels"]}
WARNING = "a fault would send the job back"
IN_TURN = {("step", 3): [0], ("step", 4): [0]}
"""The ranks rotate, so the second fault leaves only the worker that has got its state from the first hand-over."""
ONCE = {("step", 3): [0]}
ACCUMULATING = {
    "gradient_accumulation_steps": 2,
    "accelerator_config": {"gradient_accumulation_kwargs": {"sync_each_batch": True}},
}
PRECOMPUTED = {"precompute_ref_log_probs": True}


@dataclass
class Script:
    kind: str
    lora: dict | None = None
    settings: dict = field(default_factory=dict)
    parses_first: bool = False
    trains_norm: bool = False
    copies_reference: bool = False
    has_own_reference: bool = False
    splits_data: bool = False
    anchored_in: str = ""
    """The method that notes the weights towards which the loss then pulls."""

    def build_arguments(self):
        import transformers
        import trl

        kind = transformers.Seq2SeqTrainingArguments if self.kind == "Seq2Seq" else getattr(trl, f"{self.kind}Config")
        return kind(
            "output",
            use_cpu=True,
            ddp_backend="gloo",
            max_steps=6,
            save_steps=2,
            logging_steps=2,
            learning_rate=0.02,
            per_device_train_batch_size=2,
            disable_tqdm=True,
            **{"bf16": False} | copy.deepcopy(self.settings),
        )

    def build_model(self):
        import peft
        import transformers

        transformers.set_seed(0)
        model = transformers.LlamaForCausalLM.from_pretrained("../base")
        if self.lora is not None:
            model = peft.get_peft_model(model, peft.LoraConfig("CAUSAL_LM", r=2, lora_dropout=0.1, **self.lora))
            model.get_base_model().model.norm.weight.requires_grad = self.trains_norm
        return model

    def build_trainer(self, model, arguments, faults, reference):
        import datasets
        import transformers
        import trl

        class Faults(transformers.TrainerCallback):
            def on_step_begin(self, *_, **__):
                inject(faults, "step", trainer)

        data = datasets.load_from_disk("../data")
        data = data.select_columns(COLUMNS.get(self.kind, ["prompt", "chosen", "rejected"]))
        if self.splits_data:
            data = data.select(torch.randperm(len(data))[:12].tolist())
        if self.copies_reference:
            reference = copy.deepcopy(model)
        kind = getattr(transformers if self.kind == "Seq2Seq" else trl, f"{self.kind}Trainer")
        if self.anchored_in:
            kind = add_anchor(kind, Faults, model, self.anchored_in)
        trainer = kind(
            model,
            args=arguments or self.build_arguments(),
            train_dataset=data,
            eval_dataset={"few": data.select(range(4))},
            processing_class=transformers.AutoTokenizer.from_pretrained("../base"),
            callbacks=[Faults()],
            **{"ref_model": reference} if reference else {},
        )
        return trainer


def add_anchor(trainer_class, callback_class, model, method):
    weight, anchors = model.model.norm.weight, []

    class Anchored(trainer_class):
        def compute_loss(self, *args, **kwargs):
            loss = super().compute_loss(*args, **kwargs)
            return loss + (weight - anchors[0]).square().sum() if model.training else loss

    def note_anchor(*args, **kwargs):
        anchors.append(weight.detach().clone())
        return inherited(*args, **kwargs)

    owner = callback_class if method == "on_init_end" else Anchored
    inherited = getattr(owner, method)
    setattr(owner, method, note_anchor)
    return Anchored


def write_model_and_data():
    import datasets
    import tokenizers
    import transformers

    torch.manual_seed(0)
    splitter = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: WORDS.index(word) for word in WORDS}, "pad"))
    splitter.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=splitter, pad_token="pad", eos_token="end")
    tokenizer.save_pretrained("base")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=len(WORDS), **sizes)).save_pretrained("base")
    columns = {
        name: ["".join(f"{WORDS[each]} " for each in row) for row in torch.randint(2, len(WORDS), (16, 4))]
        for name in ("text", "prompt", "chosen", "rejected")
    }
    columns["input_ids"] = columns["labels"] = tokenizer(columns["text"])["input_ids"]
    datasets.Dataset.from_dict(columns).save_to_disk("data")


def prepare(folder):
    os.chdir(folder)
    import_trainer("trl.trainer.sft_trainer", "trl.trainer.dpo_trainer", "transformers.models.llama.modeling_llama")
    assert ForkedJob(write_model_and_data, 1).run(), Path("log").read_text()
    # The first load compiles a thousand patterns, which each worker would repeat. It must leave no thread behind.
    with mock.patch.dict(os.environ, HF_DEACTIVATE_ASYNC_LOAD="1"):
        importlib.import_module("transformers").LlamaForCausalLM.from_pretrained("base")


def save_results(trainer, first_step):
    log = [line for line in trainer.state.log_history if "loss" in line]
    results = {"weights": trainer.model.state_dict(), "evaluation": trainer.evaluate()["eval_few_loss"]}
    if trainer.args.should_save:
        torch.save((results, log, first_step), "results")
    torch.distributed.barrier()


def train_plainly(script):
    reference = script.build_model() if script.has_own_reference else None
    trainer = script.build_trainer(script.build_model(), None, {}, reference)
    trainer.train()
    save_results(trainer, 0)


def train_in_rounds(script, faults):
    arguments = script.build_arguments() if script.parses_first else None
    reference = script.build_model() if script.has_own_reference else None
    model = script.build_model()
    for round in rounds(trainer_state(model), backend="gloo"):
        with round:
            trainer, first_step = script.build_trainer(model, arguments, faults, reference), round.step
            round.train(trainer)
            save_results(trainer, first_step)


def run(folder, worker):
    folder.mkdir()
    os.chdir(folder)
    job = ForkedJob(worker, 2, rotates_ranks=True)
    assert job.run(), Path("log").read_text()[-5000:]
    return *torch.load("results"), len(job.ports) - 1


def compare_with_plain_run(folder, script, faults):
    """Return the step that was kept through the last fault, the number of restarts, and whether the log has warned."""
    expected, expected_log, *_ = run(folder.with_suffix(".plain"), partial(train_plainly, script))
    results, log, kept_step, restarts = run(folder, partial(train_in_rounds, script, faults))
    torch.testing.assert_close(results, expected, rtol=0, atol=0)
    if "resuming from" not in Path("log").read_text():  # After a checkpoint, TRL counts its tokens from 0.
        assert log == [pytest.approx(line, rel=1e-4) for line in expected_log]
    return kept_step, restarts, WARNING in Path("log").read_text().partition("'loss'")[0]


@isolated(600)
def test_tested_constructors_keep_the_state_and_others_go_back(tmp_path):
    """The jobs share one import of TRL, which takes longer than they do."""
    prepare(tmp_path)
    kept = {
        "sft": Script("SFT", lora={}, settings=ACCUMULATING, parses_first=True, splits_data=True),
        "own-reference": Script("DPO", settings={"bf16": True}, has_own_reference=True),
        "new-adapter": Script("DPO", lora={}, trains_norm=True),
    }
    for name, script in kept.items():
        assert compare_with_plain_run(tmp_path / name, script, ONCE) == (3, 1, False), name
    assert compare_with_plain_run(tmp_path / "own", Script("SFT", anchored_in="__init__"), ONCE) == (0, 1, True)


@pytest.mark.slow
@isolated(900)
def test_a_training_outlasts_all_of_its_first_workers(tmp_path):
    prepare(tmp_path)
    scripts = {
        "seq2seq": Script("Seq2Seq"),
        "whole": Script("DPO"),
        "trained-adapter": Script("DPO", lora={"init_lora_weights": False}),
        "precomputed": Script("DPO", settings=PRECOMPUTED),
        "both": Script("DPO", lora={}, settings=PRECOMPUTED, parses_first=True),
        "mixed": Script("DPO", lora={"init_lora_weights": "pissa"}, settings={"bf16": True}),
        "dora": Script("DPO", lora={"use_dora": True}),
        "modules": Script("DPO", lora={"modules_to_save": ["embed_tokens"]}),
    }
    for name, script in scripts.items():
        assert compare_with_plain_run(tmp_path / name, script, IN_TURN) == (4, 2, False), name
    all_lost = {("step", 3): [0, 1], ("step", 5): [0]}
    assert compare_with_plain_run(tmp_path / "all", scripts["dora"], all_lost) == (5, 2, False)


@pytest.mark.slow
@isolated(900)
def test_whatever_else_would_see_trained_weights_goes_back(tmp_path):
    prepare(tmp_path)
    for method in ("train", "on_init_end"):
        assert compare_with_plain_run(tmp_path / method, Script("SFT", anchored_in=method), ONCE) == (0, 1, True)
    assert compare_with_plain_run(tmp_path / "kto", Script("KTO", lora={}), ONCE) == (0, 1, True)
    assert compare_with_plain_run(tmp_path / "bias", Script("DPO", lora={"bias": "all"}), ONCE) == (0, 1, True)
    assert compare_with_plain_run(tmp_path / "copy", Script("DPO", copies_reference=True), ONCE) == (0, 2, False)
