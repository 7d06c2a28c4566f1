"""The ``rallypoint`` command: the table of its sub-commands, and how any failure becomes one line and an exit code.

Each sub-command is imported only when it is called, so that ``rallypoint doctor`` works where the others are broken.
"""

from __future__ import annotations

import errno
import importlib
import io
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from types import FrameType
from typing import NamedTuple

import click

from rallypoint.cli.shared.garbage import collect_rarely
from rallypoint.cli.shared.progress import report_progress
from rallypoint.layers import additions
from rallypoint.model.errors import UnusableError
from rallypoint.model.text import printable

EXTRA_MODULES = {
    "torch": "torch",
    **dict.fromkeys(("hypothesis", "greenlet", "jinja2", "markupsafe", "pygments", "z3"), "check"),
}
FOR_JOBS = "Commands for running jobs"
FOR_VERIFYING = "Commands for verifying"
WITHOUT_PROGRESS = ("status", "gc")
"""Monitoring and cron jobs run these, and take any line on stderr for an error."""
UNUSABLE = 2
INTERRUPTED = 128 + signal.SIGINT
_ended_by: list[int] = []  # The signals that have asked this process to end.


class SubCommand(NamedTuple):
    """Where a sub-command lives (its module has a ``command``), and its line in ``rallypoint --help``."""

    module: str
    summary: str
    section: str = FOR_VERIFYING


def _added_commands(section: str) -> dict[str, SubCommand]:
    tables = (it.FOR_JOBS if section == FOR_JOBS else it.FOR_VERIFYING for it in additions("cli", "commands"))
    return {name: SubCommand(module, summary, section) for table in tables for name, (module, summary) in table.items()}


SUB_COMMANDS: Mapping[str, SubCommand] = {
    **_added_commands(FOR_JOBS),
    "doctor": SubCommand(".doctor.command", "Check the environment, and say how to get what is missing.", FOR_JOBS),
    "check": SubCommand(".check.command", "Check everything: model, TLA+ specification, real jobs."),
    "explore": SubCommand(
        ".explore.command", "Search the Python model, and print the shortest run that breaks an invariant."
    ),
    "tlc": SubCommand(".tlc", "Check the TLA+ specification with TLC."),
    "prove": SubCommand(".prove", "Prove the TLA+ specification's invariants for any number of nodes, with z3."),
    "review": SubCommand(".review.main", "Show the properties, code, tests and evidence of each requirement."),
    "defects": SubCommand(".defects", "Reproduce PyTorch's rendezvous bugs, and run the same scenarios on ours."),
    "conform": SubCommand(".conform.command", "Run PyTorch's own rendezvous tests on its modules and on ours."),
    "live": SubCommand(".live", "Run random jobs with real processes and injected faults."),
    **_added_commands(FOR_VERIFYING),
    "replay": SubCommand(".replay", "Run a job again, from the schedule that a failure printed or saved."),
    "npu": SubCommand(".npu", "Run a program of your own on emulated or real NPUs."),
    "trace": SubCommand(".trace", "Validate recorded traces, or watch a running job on etcd."),
}


def _command_without_extra(name: str, module: str) -> click.Command:
    """Stand in for a command that needs an extra: it has a help text, and otherwise says what to install."""
    advice = "run `pip install '.[check,torch]'` in a clone of rallypoint"

    def refuse() -> None:
        raise UnusableError(f"{name} needs the extra '{EXTRA_MODULES[module]}'", f"no module {module}", advice)

    text = f"{SUB_COMMANDS[name].summary}\n\nTo use this command and to see its options, {advice}."
    return click.Command(name, {"ignore_unknown_options": True, "allow_extra_args": True}, refuse, help=text)


class LazyGroup(click.Group):
    """A group that knows its sub-commands by name, and imports one only to run it."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in SUB_COMMANDS:
            return None
        try:
            command = importlib.import_module(SUB_COMMANDS[cmd_name].module, __package__).command
        # torch raises the last two if one of its libraries is missing.
        except (ImportError, OSError, RuntimeError) as error:
            if isinstance(error, ModuleNotFoundError) and error.name in EXTRA_MODULES:
                return _command_without_extra(cmd_name, error.name)
            raise UnusableError(
                f"{cmd_name} cannot be loaded",
                f"{type(error).__name__}: {error}",
                "`rallypoint doctor` finds the cause",
            ) from error
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, SUB_COMMANDS))
        for section in FOR_JOBS, FOR_VERIFYING:
            rows = [(name.ljust(width), it.summary) for name, it in SUB_COMMANDS.items() if it.section == section]
            with formatter.section(section):
                formatter.write_dl(rows)


@click.group(
    cls=LazyGroup,
    commands=[click.Command(name) for name in SUB_COMMANDS],  # click suggests these names for a misspelt one.
    no_args_is_help=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="See `rallypoint COMMAND --help` for details. Exit codes: 0 success, 1 a check failed, 2 unusable input.",
)
@click.version_option(package_name="rallypoint", prog_name="rallypoint", message="%(prog)s %(version)s")
@click.pass_context
def rallypoint(ctx: click.Context) -> None:
    """A formally modelled rendezvous for torchrun."""
    interrupt_on_signals()  # While the sub-command was imported, a signal could just end the process.
    if ctx.invoked_subcommand not in WITHOUT_PROGRESS:
        ctx.with_resource(report_progress(f"rallypoint {ctx.invoked_subcommand}"))


def main(arguments: Sequence[str] | None = None, command: click.Command = rallypoint) -> int:
    """Run a command line, by default this process's own, and return its exit code.

    That is what the sub-command returns, or 2 with one line on stderr for unusable input, or 128 plus the number of a
    signal.
    """
    _ended_by.clear()
    if arguments is None:
        os.environ.setdefault("HYPOTHESIS_STORAGE_DIRECTORY", os.devnull)  # It would write into the current folder.
        collect_rarely()
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):  # A run id may have characters that the terminal's encoding lacks.
            stream.reconfigure(errors="backslashreplace")
    try:
        if sys.flags.optimize:
            raise UnusableError("Python runs without assertions", "-O or PYTHONOPTIMIZE", "run it without")
        code = _run(command, arguments)
    except UnusableError as error:
        return _print_error(str(error), UNUSABLE)
    except click.UsageError as error:
        path = error.ctx.command_path if error.ctx else "rallypoint"
        return _print_error(f"{error.format_message().rstrip('.')} ({path}): see `{path} --help`", UNUSABLE)
    except click.ClickException as error:
        return _print_error(error.format_message(), UNUSABLE)
    except (click.Abort, KeyboardInterrupt):
        return _print_error("interrupted", INTERRUPTED) if interruption_code() == INTERRUPTED else interruption_code()
    except BrokenPipeError:
        _drop_output()
        return 1
    except OSError as error:
        if error.errno not in {errno.ENOSPC, errno.EDQUOT}:
            raise
        _drop_output()
        return _print_error(
            f"output cannot be written ({error.strerror}): make room, then run the command again", UNUSABLE
        )
    return code if isinstance(code, int) else 0


def interruption_code() -> int:
    """Return the exit code for the last signal that has interrupted the command."""
    return 128 + _ended_by[-1] if _ended_by else INTERRUPTED


def _run(command: click.Command, arguments: Sequence[str] | None) -> object:
    """Run the command. Whatever fails after a signal, for example in the clean-up, counts as the interruption."""
    try:
        code = command.main(arguments, prog_name=command.name, standalone_mode=False)
    except Exception as error:
        if _ended_by:
            raise KeyboardInterrupt from error
        raise
    if sys.stdout is not None:
        sys.stdout.flush()
    if code and _ended_by:
        raise KeyboardInterrupt
    return code


def interrupt_on_signals() -> None:
    """Let SIGTERM and SIGHUP act like Ctrl-C from now on. A signal that is ignored, as under nohup, stays ignored."""
    for ending in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        if signal.getsignal(ending) in (signal.SIG_DFL, signal.default_int_handler):
            signal.signal(ending, _interrupt)


def _interrupt(number: int, frame: FrameType | None) -> None:
    """Raise KeyboardInterrupt for any signal, so that every ``finally`` on the way ends the processes that it owns.

    Libraries let that exception pass, whereas hypothesis takes a SystemExit for a failing example.
    """
    _ended_by.append(number)
    raise KeyboardInterrupt


def _drop_output() -> None:
    """Discard what is still buffered for stdout, so that writing it does not fail again at the exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _print_error(message: str, code: int) -> int:
    """Print the message as one line on stderr, even if it quotes control characters, and return ``code``."""
    click.echo(f"rallypoint: {printable(message)}", err=True)
    return code


if __name__ == "__main__":
    sys.exit(main())
