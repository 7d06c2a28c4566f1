"""``python -m tools.generate`` rewrites everything that is generated from the models, the manifests and the code.

That is the defaults and the numbers in the manifests, the MC files, the manual's diagrams and tables, including that
of the options, the page of invariants, and the scenarios. The standard output lists the files that were out of date.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from rallypoint.cli.shared.garbage import collect_rarely
from rallypoint.model.errors import UnusableError
from tools.review.broken_code import explain

# The functions import all else themselves, so that main() can report a typo in the code that they load.
ROOT = Path(__file__).resolve().parents[1]


def concerned(revision: str) -> dict[Path, list[str]]:
    """Return, by manifest, the configurations whose numbers can differ from those at a revision."""
    from rallypoint.spec.protocols import MODELLED, of_module
    from rallypoint.spec.sources import protocol_files
    from rallypoint.tla.tools.manifest import load_manifest
    from tools.review.changes import changed_files, find_base

    manifests = sorted(ROOT.glob("tla/**/manifest*.toml"))
    try:
        changed = {ROOT / file for file in changed_files(find_base(revision))}
    except UnusableError:
        print(f"{revision} is no revision of this clone, so all models are searched", file=sys.stderr)
        changed = set(manifests)
    protocols = [it for it in MODELLED if changed & {ROOT / file for file in protocol_files(it)}]
    return {
        file: [it.name for it in load_manifest(file) if file in changed or of_module(it.module) in protocols]
        for file in manifests
    }


def texts() -> Iterator[tuple[Path, str]]:
    """Yield each generated file other than a manifest, with the text that it must have."""
    from . import diagrams, invariants_page, scenarios, tla_configurations

    yield from ((ROOT / "tla" / name, text) for name, text in tla_configurations.generated().items())
    yield from diagrams.pages().items()
    yield ROOT / "rallypoint/testing/invariants/README.md", invariants_page.as_markdown()
    yield from scenarios.files().items()


def _renew(file: Path, text: str, *, check: bool) -> bool:
    """Give a file this text, unless ``check`` is set. Return whether it had another one."""
    if file.is_file() and file.read_text(encoding="utf-8") == text:
        return False
    if not check:
        file.write_text(text, encoding="utf-8")
    print(f"{'stale' if check else 'updated'} {file.relative_to(ROOT)}", flush=True)
    return True


def generate(revision: str | None, *, check: bool, long: bool) -> int:
    """Renew all files, with the numbers of what has changed since a revision, if there is one. Return the exit code."""
    from rallypoint.spec.declarations import find_mismatches
    from rallypoint.spec.protocols import MODELLED

    from . import defaults, pins

    if mismatches := [sentence for protocol in MODELLED for sentence in find_mismatches(protocol).values()]:
        print("\n".join(mismatches), file=sys.stderr)
        return 1
    stale = [file for file, text in defaults.files().items() if _renew(file, text, check=check)]
    searches = concerned(revision) if revision and not (check and stale) else {}  # A search needs today's defaults.
    wrong_verdicts = 0
    for manifest, names in searches.items():
        if names:
            print(f"searching the configurations of {manifest.relative_to(ROOT)}", file=sys.stderr)
            text, wrong = pins.renewed(manifest, names, long=long)
            stale += [manifest] * _renew(manifest, text, check=check)
            wrong_verdicts += wrong
    stale += [file for file, text in texts() if _renew(file, text, check=check)]
    if check and stale:
        print("Run `python -m tools.generate` to rewrite these files.", file=sys.stderr)
    return int(bool(wrong_verdicts or (check and stale)))


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.generate", description=(__doc__ or "").replace("``", "`"))
    parser.add_argument("--check", action="store_true", help="change nothing, and exit with 1 if a file is stale")
    parser.add_argument(
        "--since", default="main", metavar="REV", help="search only the models that have changed since REV (main)"
    )
    searches = parser.add_mutually_exclusive_group()
    searches.add_argument("--long", action="store_true", help="also search the long configurations; takes minutes")
    searches.add_argument("--no-search", action="store_true", help="take the numbers in the manifests as they are")
    options = parser.parse_args(arguments)
    try:
        return generate(None if options.no_search else options.since, check=options.check, long=options.long)
    except Exception as error:
        reason = error if isinstance(error, UnusableError) else explain(error, "the files cannot be generated")
        print(f"tools.generate: {reason}", file=sys.stderr)
        return 2


if __name__ == "__main__":
    collect_rarely()
    sys.exit(main())
