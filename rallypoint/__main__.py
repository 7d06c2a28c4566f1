"""The entry point of the command ``rallypoint``, and of ``python -m rallypoint``."""

import signal
import sys


def main() -> int:
    """Run the command. While it is still being imported, and once it has returned, Ctrl-C just ends the process.

    There is nothing to clean up at those times, and Python's own handler would print a traceback.
    """
    is_interruptible = signal.getsignal(signal.SIGINT) is signal.default_int_handler  # A background job is not.
    if is_interruptible:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    from rallypoint.cli import main as cli

    try:
        return cli.main()
    except KeyboardInterrupt:  # A second Ctrl-C came while the first was being reported.
        return cli.INTERRUPTED
    finally:
        if is_interruptible:
            signal.signal(signal.SIGINT, signal.SIG_DFL)


if __name__ == "__main__":
    sys.exit(main())
