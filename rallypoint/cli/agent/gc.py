"""``rallypoint gc``: remove the keys of runs that have no living node.

Only runs on etcd's v2 API leave keys. A run stays while one of its nodes is alive or its id is blocked.

On ``etcd`` and ``rallypoint-etcd``, a removal keeps new nodes out for ``setup_ttl`` seconds. If etcd carries it out
later than that, it may delete the keys of a new node, which then joins again.

On both ``etcd-v2`` backends, the state of a run expires, but the keys of its rounds never do. The command removes these
once the state is gone. It skips a run whose id has one of ``/?#%``, or begins with ``_`` or ``.``.
"""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import click

from rallypoint.cli.shared.inspector import RunInspector, inspector_options
from rallypoint.cli.shared.options import json_option, write_json
from rallypoint.cli.shared.runs import KEPT, Found


@click.command("gc")
@inspector_options
@click.option("--remove", is_flag=True, help="Delete the keys. Without this option, nothing is changed.")
@json_option
def command(remove: bool, json_file: Path | None, **options: str) -> int:
    """List all runs, and say which of them have only unused keys left. With --remove, delete these keys.

    The exit code is 0, or 2 with one line on stderr if the server cannot be used.
    """
    with closing(RunInspector(**options)) as inspector:
        answers = inspector.each(lambda one: one.collect(remove=remove))
    if all(one.TIDY for one in answers):
        if inspector.refused:
            raise inspector.refused
        click.echo(f"nothing to remove: {'; '.join(one.TIDY for one in answers)}")
    found = [one for some in answers.values() for one in some]
    gone = sum(one.verdict != KEPT for one in found)
    hint = "" if remove or not gone else "; --remove does it"
    inspector.show([Found._fields, *found], f"{len(found)} runs, {gone} {'removed' if remove else 'can go'}{hint}")
    write_json(json_file, {"runs": [one._asdict() for one in found]})
    return 0
