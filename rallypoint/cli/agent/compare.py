"""``rallypoint compare``: the same real jobs on several backends, and a table of the properties that each keeps."""

from __future__ import annotations

from pathlib import Path

import click

from rallypoint.cli.shared.console import coloured, table, wide_console
from rallypoint.cli.shared.options import NEW_FOLDER, number_option, write_text
from rallypoint.cli.shared.progress import activity
from rallypoint.model.errors import UnusableError
from rallypoint.model.text import printable
from rallypoint.testing.agent import comparison


@click.command("compare")
@click.argument("backends", nargs=-1, metavar="[BACKEND]...")
@number_option("--examples", 0, None, "Number of random jobs for each backend, beside the fixed ones.", default=4)
@click.option("--seed", default=1, show_default=True, help="The same seed gives the same random jobs.")
@click.option(
    "--write",
    "folder",
    type=NEW_FOLDER,
    default="comparison",
    show_default=True,
    help="The folder for the table (README.md) and for the schedule of each violation.",
)
def command(backends: tuple[str, ...], examples: int, seed: int, folder: Path) -> int:
    """Run the same jobs of real agents on several backends, and show which properties each of them keeps.

    A BACKEND is any that torchrun knows, or ft_launcher. The default is PyTorch's c10d, etcd and etcd-v2, ft_launcher,
    and rallypoint's four. This takes up to an hour, because a job that hangs is given several minutes.
    Violations are results, so the exit code is 0 if every job gave a verdict and at least one ran, and otherwise 1.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UnusableError("cannot make the folder", f"{folder}: {error.strerror}", "name another one") from error
    names = list(dict.fromkeys(backends or comparison.DEFAULT_BACKENDS))
    with activity(f"running jobs on {', '.join(names)}"):
        results = comparison.compare(names, examples, seed, click.echo)
    console = wide_console()
    for title, properties in comparison.SECTIONS.items():
        rows = [(name, *(coloured(result.verdict_of(name)) for result in results.values())) for name in properties]
        console.print(table(title, ("property", *results), rows))
    for backend, result in results.items():
        click.echo(printable("\n".join([f"{backend}: {result.unusable or result.size}", *result.errors]), "\n"))
    typed = " ".join(["rallypoint compare", *backends, f"--examples {examples} --seed {seed}"])
    for name, text in {
        **comparison.schedule_files(results),
        "README.md": comparison.as_markdown(results, typed),
    }.items():
        write_text(folder / name, text, "the results")
    click.echo(f"The table and the schedules are in {folder}; `rallypoint replay FILE` runs one again.")
    return int(any(result.errors for result in results.values()) or all(result.unusable for result in results.values()))
