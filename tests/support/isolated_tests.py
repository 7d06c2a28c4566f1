"""A decorator for tests that start processes, or change signal handlers and other state of their own process."""

from functools import partial, wraps

from rallypoint.testing.contracts.drivers.isolation import run_isolated


def in_own_process(test):
    """Run each call of the test in a fork, in an empty folder. All processes that it leaves behind are killed."""

    @wraps(test)
    def run(*arguments, **named):
        run_isolated(partial(test, *arguments, **named))

    return run
