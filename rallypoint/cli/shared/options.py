"""The options that the commands share, and the functions that write their files.

One of a command's files may be ``-``, the standard output. The text for people then goes to the standard error.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Mapping
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any, TypeVar

import click

from rallypoint.model.errors import UnusableError

STDOUT = Path("-")
Command = TypeVar("Command", bound=Callable[..., Any])
FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
FOLDER = click.Path(exists=True, file_okay=False, path_type=Path)
NEW_FOLDER = click.Path(file_okay=False, path_type=Path)


class WholeNumber(click.IntRange):
    """An option's value between two bounds."""

    name = "number"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return super().convert(value, param, ctx)
        except click.BadParameter:
            bounds = f"of at least {self.min}" if self.max is None else f"from {self.min} to {self.max}"
            self.fail(f"{value!r} is not a whole number {bounds}.", param, ctx)


def number_option(flag: str, low: int, high: int | None, help_text: str, **more: Any) -> Callable[[Command], Command]:
    return click.option(flag, type=WholeNumber(low, high), show_default=True, help=help_text, **more)


def access_options(command: Command) -> Command:
    """Add the options for etcd's TLS and users to a command."""
    options = (
        click.option("--protocol", default="http", show_default=True, help="http or https."),
        click.option("--cacert", help="File with the CA to check the server against."),
        click.option("--cert", help="File with the client certificate."),
        click.option("--key", help="File with its private key."),
        click.option("--username", help="The etcd user."),
        click.option("--password-file", help="File with the user's password."),
    )
    for one in reversed(options):
        command = one(command)
    return command


def _check_output_file(ctx: click.Context, param: click.Parameter, value: Path | None) -> Path | None:
    """Refuse a file that cannot be written. For ``-``, send all other output to stderr."""
    if value == STDOUT and not getattr(param.type, "allow_dash", False):
        raise click.BadParameter("it is read, too: the standard output will not do", ctx, param)
    if value == STDOUT:
        if ctx.meta.setdefault(__name__, sys.stdout) is not sys.stdout:
            raise click.BadParameter("only one can be written to the standard output", ctx, param)
        ctx.call_on_close(partial(setattr, sys, "stdout", sys.stdout))
        sys.stdout = sys.stderr
        return value
    # This fails before any work is done. It does not open the file, because a pipe can be opened only once.
    if value is not None and value.is_dir():
        raise click.BadParameter(f"{str(value)!r} is a folder", ctx, param)
    if value is not None and not os.access(value.parent, os.W_OK | os.X_OK):
        raise click.BadParameter(f"the folder {str(value.parent)!r} does not exist or is not writable", ctx, param)
    return value


def file_option(flag: str, name: str, help_text: str, *, read: bool = False) -> Callable[[Command], Command]:
    """Return an option that names a file to write, for the parameter ``name``. With ``read``, it is also read."""
    kind = click.Path(dir_okay=False, writable=True, allow_dash=not read, path_type=Path)
    return click.option(flag, name, type=kind, callback=_check_output_file, help=help_text)


json_option = file_option("--json", "json_file", "Also write the results as JSON; - is the standard output.")


def write_json(file: Path | None, report: Mapping[str, Any]) -> None:
    """Write the report with rallypoint's version, unless ``file`` is None. Raises as ``write_text`` does."""
    if file is None:
        return
    text = json.dumps({"rallypoint": version("rallypoint"), **report}, indent=2, ensure_ascii=False)
    text = "".join(char if char.isprintable() or char == "\n" else json.dumps(char)[1:-1] for char in text)
    write_text(file, text + "\n", "the report")


def write_text(file: Path, text: str, what: str) -> None:
    """Write a file. If that fails, raise an UnusableError that calls its content ``what``."""
    if file == STDOUT:
        click.echo(text.encode(), file=click.get_current_context().meta[__name__], nl=False)
        return
    try:
        file.write_text(text, encoding="utf-8")
    except OSError as error:
        raise UnusableError(f"cannot write {what}", f"{file}: {error.strerror}", "name another file") from error
