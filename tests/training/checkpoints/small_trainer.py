"""A stand-in for Trainer that saves fast enough for the state machine of the checkpoints."""

import json
import os
from pathlib import Path
from types import SimpleNamespace

STATE = "trainer_state.json"


class TrainerState(SimpleNamespace):
    def save_to_json(self, file):
        Path(file).write_text(json.dumps(vars(self)))


class SmallTrainer:
    """Finds its folders and its best checkpoint as Trainer does. test_trainer_checkpoints.py has the real one."""

    def __init__(self, folder, keep):
        self.args = SimpleNamespace(output_dir=str(folder), save_total_limit=keep, should_save=True, max_steps=-1)
        vars(self.args).update(save_only_model=False, per_device_train_batch_size=1, gradient_accumulation_steps=1)
        self.state = TrainerState(global_step=0, best_global_step=None, best_model_checkpoint=None)
        self.control, self._train_batch_size = SimpleNamespace(should_save=True), 1

    def _inner_training_loop(self, resume_from_checkpoint):
        if resume_from_checkpoint:
            self.state = TrainerState(**json.loads(Path(resume_from_checkpoint, STATE).read_text()))
            if not os.path.isdir(self.state.best_model_checkpoint or ""):
                self.state.best_model_checkpoint = None
            self._load_callback_state()

    def _load_callback_state(self):
        pass

    def _get_output_dir(self, trial):
        return self.args.output_dir

    def _save_checkpoint(self, write):
        write(checkpoint := Path(self._get_output_dir(None), f"checkpoint-{self.state.global_step}"))
        if (best := checkpoint.with_name(f"checkpoint-{self.state.best_global_step}")).exists():
            self.state.best_model_checkpoint = str(best)
        self.state.save_to_json(checkpoint / STATE)
