"""What ``run.py``, ``time_lost.py`` and ``against_torchft.py`` measure and ``report.py`` shows."""

from __future__ import annotations

from typing import NamedTuple

from launchers import (
    C10D,
    C10D_TUNED,
    FT,
    FT_HEARTBEATS,
    OUR_C10D,
    OUR_HANG_TIMEOUT,
    OUR_HEARTBEATS,
    OUR_KEEP_WORKERS,
    OUR_PRELOAD,
    OURS,
    TORCHFT,
    Launcher,
)

MINUTES = 20
FAULTS = 3
TRAINING_NODES, IDLE_NODES = 2, 16
SIZES = (16, 64, 256, 1024)
KILL, SILENT, HANG = "training-kill", "training-silent", "training-hang"
TRAINER, RENDEZVOUS, IDLE = "trainer", "rendezvous", "idle-agents"
RECIPES = {TRAINER: FAULTS, "accelerate": 1, "lightning": 1}
"""The recipes of examples/, and how many faults each suffers."""
TRAININGS: dict[str, tuple[Launcher | None, ...]] = {
    **dict.fromkeys((*RECIPES, KILL), (C10D_TUNED, FT, OUR_C10D, OUR_PRELOAD)),
    SILENT: (C10D_TUNED, FT_HEARTBEATS, OUR_HEARTBEATS, None),
    HANG: (None, FT_HEARTBEATS, OUR_HANG_TIMEOUT, None),
}
"""The launchers of each training, in the order of the README's columns."""
AT_SCALE = (C10D, FT, *OURS)
REAL_MODEL, REAL_TRAINER, WITHOUT_DDP = "real-model", "real-trainer", "real-model-without-ddp"
MODEL_NAME, CHECKPOINT_STEPS = "distilbert/distilgpt2", 10


class Run(NamedTuple):
    part: str
    launcher: Launcher
    size: int
    faults: int = 1
    """A training suffers several faults in one run, and each gives a record."""

    @property
    def key(self) -> tuple[str, str, int]:
        return self.part, self.launcher.name, self.size


ON_REAL_MODEL = {
    # Each fault needs a standby, and with several of them c10d restarts its workers again and again.
    name: Run(part, launcher, TRAINING_NODES, 1 if launcher == C10D_TUNED else FAULTS)
    for name, part, launcher in (
        ("c10d", REAL_MODEL, C10D_TUNED),
        ("ft", REAL_MODEL, FT),
        ("preload", REAL_MODEL, OUR_PRELOAD),
        ("kept", REAL_MODEL, OUR_KEEP_WORKERS),
        ("trainer-ft", REAL_TRAINER, FT),
        ("trainer-kept", REAL_TRAINER, OUR_KEEP_WORKERS),
    )
}
TURNS = 3
AGAINST_TORCHFT = {
    "torchft": Run(REAL_MODEL, TORCHFT, TRAINING_NODES, FAULTS),
    "`keep_workers`, DDP": ON_REAL_MODEL["kept"],
    "`keep_workers`, torchft's loop": Run(WITHOUT_DDP, OUR_KEEP_WORKERS, TRAINING_NODES, FAULTS),
}
PLAN = (
    *(
        Run(part, launcher, TRAINING_NODES, RECIPES.get(part, FAULTS))
        for part, launchers in TRAININGS.items()
        for launcher in filter(None, launchers)
    ),
    *(Run(IDLE, launcher, IDLE_NODES) for launcher in AT_SCALE),
    *(Run(RENDEZVOUS, launcher, size) for size in SIZES for launcher in (OURS if size == SIZES[-1] else AT_SCALE)),
)
