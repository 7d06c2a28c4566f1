"""The entry point of the command ``rallypoint``, and of ``python -m rallypoint``."""

import signal
import sys


def main() -> int:
    """Run the command. While it is still being imported, and once it has returned, a signal just ends the process.

    There is nothing to clean up at those times, and a handler would print a traceback.
    """
    _restore_default_handlers()
    from rallypoint.cli import main as cli

    try:
        try:
            return cli.main()
        finally:
            _restore_default_handlers()
    except KeyboardInterrupt:  # The signal came while the command was returning, or reporting an earlier one.
        return cli.interruption_code()


def _restore_default_handlers() -> None:
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        if signal.getsignal(number) is not signal.SIG_IGN:  # A background job ignores SIGINT, and nohup SIGHUP.
            signal.signal(number, signal.SIG_DFL)


if __name__ == "__main__":
    sys.exit(main())
