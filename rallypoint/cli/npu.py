"""``rallypoint npu``: run a user's own program on NPUs, which are emulated on a machine that has none."""

from __future__ import annotations

import os

import click

from rallypoint.model.errors import UnusableError
from rallypoint.npu.cann import GROUPS, find_cann
from rallypoint.npu.pool import lease_devices


@click.command("npu", context_settings={"allow_interspersed_args": False})
@click.option("--nproc", type=click.IntRange(min=1), default=1, show_default=True, help="How many NPUs it gets.")
@click.argument("program", nargs=-1, required=True)
def command(nproc: int, program: tuple[str, ...]) -> None:
    """Run PROGRAM and its arguments with torch-npu, on the emulation of CANN.

    A machine with Ascend's driver uses its real NPUs. The program gets devices that no other command of rallypoint has,
    and numbers them from 0. It replaces this process, so signals and the exit code are its own.
    """
    checks_only = GROUPS.keys() - os.environ.keys()  # The checks turn off torch-npu's autoload and its watchdog.
    environment = {name: value for name, value in find_cann().environment.items() if name not in checks_only}
    environment |= {name: os.environ[name] for name in GROUPS if name in os.environ}
    with lease_devices(environment, nproc, survives_exec=True) as leased:
        try:
            os.execvpe(program[0], program, leased)
        except OSError as error:
            todo = "name a command, as in `rallypoint npu python my_program.py`"
            raise UnusableError(f"the program cannot be started ({error.strerror})", program[0], todo) from None
