"""The worker of ``training.py`` for a recipe of examples/, which the first argument names. It notes each step."""

import runpy
import sys
import time
from pathlib import Path

from timed_training import Observer

EXAMPLES = Path(__file__).resolve().parents[1] / "examples"
STEP_S = 0.05  # This stands for the work of a device.


def main() -> None:
    observer = Observer()
    observer.note()
    from torch.optim.optimizer import register_optimizer_step_post_hook

    register_optimizer_step_post_hook(observer.finish_step)
    register_optimizer_step_post_hook(lambda *_: time.sleep(STEP_S))
    sys.path.insert(0, str(EXAMPLES))
    runpy.run_path(str(EXAMPLES / f"train_{sys.argv.pop(1)}.py"), run_name="__main__")


if __name__ == "__main__":
    main()
