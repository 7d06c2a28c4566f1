"""Makes the garbage collector cheaper in a process that runs one command."""

import atexit
import gc


def collect_rarely() -> None:
    """Collect less often from now on, and not at all when the process ends.

    A command builds many objects that stay, such as torch's modules and syntax trees. Walking through them again and
    again would take a quarter of a short command's time.
    """
    gc.set_threshold(100_000)
    atexit.register(gc.freeze)
