"""The forks that the worker of ``composed_worker.py`` works with. Each has inherited the worker's signal handler."""

import multiprocessing
import time
from pathlib import Path

STEP_S = 0.1
FORK = multiprocessing.get_context("fork")
warnings = []
"""The signals that the handler has seen in this process."""


def await_warning():
    while not warnings:
        time.sleep(STEP_S)


class Partner:
    def use(self):
        """Let it do some work, as the training does at its start and in its last save."""

    def await_end(self):
        """Wait for it, in the belief that it has got the signal, too."""


class Monitor(Partner):
    def __init__(self):
        self.process = FORK.Process(target=self.run)
        self.process.start()

    def run(self):
        with open("usage.csv", "a", buffering=1) as file:
            while not warnings:
                print(time.time(), file=file)
                time.sleep(STEP_S)

    def await_end(self):
        self.process.join()


class Sleeper(Monitor):
    def run(self):
        await_warning()

    def await_end(self):
        self.process.join(600)


class Writer(Sleeper):
    """It saves the model that it has when it is told to end."""

    def run(self):
        try:
            await_warning()
        finally:
            Path("last").write_text("stale")


class Producer(Monitor):
    def __init__(self):
        self.queue = FORK.Queue(4)
        super().__init__()

    def run(self):
        try:
            while not warnings:
                self.queue.put(1)
        finally:
            self.queue.put(None)

    def await_end(self):
        while self.queue.get():
            time.sleep(STEP_S)


class IdlePool(Partner):
    def __init__(self):
        self.pool = FORK.Pool(1)

    def use(self):
        self.pool.apply(abs, [1])

    def await_end(self):
        self.pool.close()
        self.pool.join()


class BusyPool(IdlePool):
    def __init__(self):
        super().__init__()
        self.pool.apply_async(await_warning)

    def use(self):
        """Its only process is taken."""


class Manager(Partner):
    def __init__(self):
        self.use = FORK.Manager().dict().copy


class Loader(Partner):
    def __init__(self):
        from torch.utils.data import DataLoader

        self.use = iter(DataLoader(range(10**6), num_workers=1, multiprocessing_context=FORK)).__next__


PARTNERS = {
    "monitor": Monitor,
    "sleeper": Sleeper,
    "writer": Writer,
    "producer": Producer,
    "idle pool": IdlePool,
    "busy pool": BusyPool,
    "manager": Manager,
    "loader": Loader,
    "none": Partner,
}
