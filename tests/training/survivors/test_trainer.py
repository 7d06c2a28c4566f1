"""Whatever a fault interrupts, ``round.train`` ends with the weights, the log and the saves of a plain Trainer."""

import json
import os
import random
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
from forked_workers import ForkedJob
from frameworks import needs_frameworks
from resized_job import ResizedJob
from trainer_faults import import_trainer, inject

from rallypoint.impl.training.rounds.mistakes import NO_SCHEDULER
from rallypoint.testing.processes.network import isolated
from rallypoint.worker import rounds, trainer_state

pytestmark = [pytest.mark.ci, needs_frameworks]
DATA = [{"inputs": row, "labels": row.sum()} for row in torch.randn(40, 4, generator=torch.Generator().manual_seed(0))]
BY_STEPS = {"eval_strategy": "steps", "eval_steps": 3, "save_steps": 3, "max_steps": 30}
"""An epoch has 5 steps. The best evaluation is that of step 6, and the patience ends at step 18."""
BY_EPOCHS = {
    "eval_strategy": "epoch",
    "save_strategy": "epoch",
    "num_train_epochs": 4,
    "eval_on_start": True,
    "lr_scheduler_type": "reduce_lr_on_plateau",
    "lr_scheduler_kwargs": {"patience": 0},
}


class Model(torch.nn.Module):
    def __init__(self, noise, dtype=None):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 7), torch.nn.Dropout(noise), torch.nn.Linear(7, 1))
        self.noise = noise
        self.to(dtype=dtype)

    def forward(self, inputs, labels):
        torch.rand(int(os.environ["RANK"]))  # Batches of different lengths move the ranks' generators apart like this.
        outputs = self.layers((inputs + self.noise * random.random()).to(self.layers[0].weight)).squeeze(1)
        return {"loss": (outputs - labels).square().mean(), "outputs": outputs}


class UnseededSampler(torch.utils.data.SequentialSampler):
    def __iter__(self):
        return iter(random.sample(range(len(self)), len(self)))


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(DATA)


def import_plain_trainer():
    """Leave out two libraries that take as long to import as transformers does. test_trl.py trains with both."""
    sys.modules.update(datasets=None, peft=None)
    import_trainer()


def end_epochs_early(trainer):
    from transformers import TrainerCallback

    class Impatient(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_epoch_stop |= state.global_step == 2

        def on_evaluate(self, args, state, control, **_):
            control.should_epoch_stop |= state.global_step in (6, 9)

    trainer.add_callback(Impatient())


def use_own_loader(trainer):
    share = DATA[trainer.args.process_index :: 2]
    trainer.get_train_dataloader = lambda: torch.utils.data.DataLoader(share, batch_size=2)


def build_arguments(settings):
    from transformers import TrainingArguments

    return TrainingArguments(
        "output",
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        logging_steps=2,
        load_best_model_at_end=True,
        metric_for_best_model="distance",
        greater_is_better=False,
        save_total_limit=2,
        use_cpu=True,
        ddp_backend="gloo",
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
        **settings,
    )


def build_trainer(model, settings, faults, arguments=None):
    from transformers import EarlyStoppingCallback, Trainer, TrainerCallback

    class Faults(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            with open("steps", "a") as file:
                file.write(f"{state.global_step}:{os.environ['RALLYPOINT_ROUND']}\n")
            inject(faults, "commit", trainer)

    class FaultyTrainer(Trainer):
        def save_model(self, *args, **kwargs):
            super().save_model(*args, **kwargs)
            inject(faults, "saving", self)

    callback, settings = Faults(), dict(settings)
    data, sampler = settings.pop("data", DATA), settings.pop("sampler", None)
    changes = settings.pop("changes", ())
    settings.pop("dtype", None)
    for point in ("substep_end", "prediction_step", "save", "epoch_end", "train_begin", "train_end"):
        setattr(callback, f"on_{point}", lambda *_, point=point, **__: inject(faults, point, trainer))
    trainer = FaultyTrainer(
        model,
        arguments or build_arguments(settings),
        train_dataset=data,
        eval_dataset=DATA[:32],
        compute_metrics=lambda _: {"distance": abs(trainer.state.global_step - 6)},
        callbacks=[EarlyStoppingCallback(4), callback],
    )
    if sampler:
        trainer._get_train_sampler = sampler
    for change in changes:
        change(trainer)
    return trainer


def train_plainly(settings, noise):
    trainer = build_trainer(Model(noise, settings.get("dtype")), settings, {})
    trainer.train()
    trainer.save_model("output/result")
    torch.distributed.barrier()


def train_in_rounds(settings, noise, faults, parses_first):
    arguments = build_arguments(settings) if parses_first else None
    model = Model(noise, settings.get("dtype"))
    for round in rounds(trainer_state(model), backend="gloo"):
        with round:
            trainer = build_trainer(model, settings, faults, arguments)
            if round.step:  # A fault during this broadcast could hang a worker that has a state to lose.
                torch.nn.parallel.distributed._sync_module_states = None
            round.train(trainer)
            trainer.save_model("output/result")


def run(folder, script, *, is_resized=False):
    """Return the saved weights, the last checkpoint's log, and how many steps were repeated."""
    from safetensors.torch import load_file

    folder.mkdir()
    os.chdir(folder)
    job = ResizedJob(script, 2) if is_resized else ForkedJob(script, 2, rotates_ranks=True)
    assert job.run(), Path("log").read_text()
    weights = {file.parent.name: load_file(file) for file in Path("output").glob("*/model.safetensors")}
    log = max((json.loads(file.read_text())["log_history"] for file in Path().glob("output/*/trainer_s*")), key=len)
    log = [{key: value for key, value in line.items() if not key.endswith(("runtime", "second"))} for line in log]
    steps = [line.partition(":")[0] for line in set(Path("steps").read_text().split())]
    return weights, log, len(steps) - len(set(steps))


def compare_with_plain_run(folder, settings, faults, *, repeated=0, is_resized=False, parses_first=False):
    noise = 0 if is_resized else 0.2
    weights, log, _ = run(folder.with_suffix(".plain"), partial(train_plainly, settings, noise))
    found = run(folder, partial(train_in_rounds, settings, noise, faults, parses_first), is_resized=is_resized)
    assert (len(list(folder.glob("fault-*"))), found[2]) == (len(faults), repeated), Path("log").read_text()
    assert NO_SCHEDULER not in Path("log").read_text()
    assert len(weights) == 3
    torch.testing.assert_close(found[0], weights, rtol=0, atol=1e-5 if is_resized else 0)
    assert found[1] == [pytest.approx(line, rel=1e-4) for line in log]


@isolated(600)
def test_faults_leave_no_trace_in_the_results(tmp_path):
    """The jobs share one import of transformers."""
    import_plain_trainer()
    anywhere = {
        ("substep_end", 1): [0],
        ("commit", 4): [1],
        ("saving", 6): [0],
        ("train_begin", 6): [0],
        ("substep_end", 7): [1],
        ("prediction_step", 9): [1],
        ("substep_end", 10): [0],
        ("save", 12): [0],
        ("commit", 13): "join",
        ("saving", 18): [0],
    }
    compare_with_plain_run(tmp_path / "steps", BY_STEPS | {"sampler": UnseededSampler}, anywhere)
    at_epochs = {("epoch_end", 5): [0], ("saving", 10): [0], ("substep_end", 15): [1], ("prediction_step", 20): [0]}
    compare_with_plain_run(tmp_path / "epochs", BY_EPOCHS, at_epochs, parses_first=True)
    going_back = {("substep_end", 14): [0, 1], ("substep_end", 16): [0], ("train_end", 18): [0]}
    compare_with_plain_run(tmp_path / "back", BY_STEPS, going_back, repeated=2)
    resizes = {("prediction_step", 3): [1], ("commit", 7): "join"}
    compare_with_plain_run(tmp_path / "resized", BY_STEPS, resizes, is_resized=True, parses_first=True)


@pytest.mark.slow
@isolated(600)
def test_faults_leave_no_trace_if_a_stream_or_a_callback_ends_the_epochs(tmp_path):
    import_trainer()
    in_passes = {("epoch_end", 5): [0], ("substep_end", 7): [1], ("substep_end", 11): [0, 1]}
    compare_with_plain_run(tmp_path / "stream", BY_EPOCHS | {"data": Stream(), "max_steps": 13}, in_passes, repeated=1)
    cut = BY_STEPS | {"changes": [end_epochs_early, use_own_loader], "max_steps": 16}
    cut |= {"dtype": torch.bfloat16, "optim": "adafactor"}  # Its moments are more precise than the weights.
    at_cuts = {("substep_end", 2): [0], ("prediction_step", 6): [1], ("substep_end", 10): [1]}
    compare_with_plain_run(tmp_path / "cut", cut, at_cuts)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "settings"), list(enumerate([{}, {"bf16": True}, {"data": Stream()}])))
@isolated(600)
def test_random_faults_leave_no_trace_in_the_results(tmp_path, seed, settings):
    import_trainer()
    choices = random.Random(seed)
    points = [(point, step) for point in ("substep_end", "commit") for step in range(1, 14)]
    points += [(point, step) for point in ("prediction_step", "saving", "save") for step in (3, 6, 9, 12, 14)]
    faults = dict.fromkeys(choices.sample(points, 12), (seed % 2,))
    compare_with_plain_run(tmp_path / "job", BY_STEPS | {"max_steps": 14} | settings, faults)


@isolated(300)
def test_what_cannot_be_kept_is_refused_before_the_first_step(tmp_path):
    def worker():
        model = Model(0)
        for round in rounds(trainer_state(model), backend="gloo"):
            with round:
                with pytest.raises(TypeError, match=r"pass a transformers\.Trainer"):
                    round.train(model)
                with pytest.raises(ValueError, match="another model"):
                    round.train(build_trainer(Model(0), BY_STEPS, {}))
                for setting in ("auto_find_batch_size", "ignore_data_skip"):
                    with pytest.raises(ValueError, match=setting):
                        round.train(build_trainer(model, BY_STEPS | {setting: True}, {}))
                trainer = build_trainer(model, BY_STEPS, {})
                trainer.optimizer = torch.optim.SGD(Model(0).parameters())
                with pytest.raises(ValueError, match="outside the model"):
                    round.train(trainer)
                with pytest.raises(RuntimeError, match="only once"):
                    round.train(trainer)

    def worker_with_older_transformers(name):
        def hide(trainer, wanted):
            return object.__getattribute__(trainer, "missing" if wanted == name else wanted)

        model = Model(0)
        for round in rounds(trainer_state(model), backend="gloo"):
            with round:
                trainer = build_trainer(model, BY_STEPS, {})
                type(trainer).__getattribute__ = hide
                with pytest.raises(TypeError, match=rf"lacks {name}:.* works with transformers 5\.\d+\.\d+ to"):
                    round.train(trainer)

    import_plain_trainer()
    os.chdir(tmp_path)
    assert ForkedJob(worker, 1).run(), Path("log").read_text()
    for name in ("_run_epoch", "_initial_global_step"):
        assert ForkedJob(partial(worker_with_older_transformers, name), 1).run(), Path("log").read_text()
    assert not Path("steps").exists()
