"""``python -m tools.generate`` rewrites everything that is generated from the models, the manifests and the code.

That is the numbers in the manifests, the MC files, the list of configurations, the diagrams and tables of the manual,
the page of invariants, and the stored scenarios. The standard output lists the files that were out of date.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from rallypoint.cli.review.changes import changed_files, find_base
from rallypoint.model.errors import UnusableError
from rallypoint.spec.protocols import MODELLED, Protocol
from rallypoint.spec.sources import ROOT, protocol_files
from rallypoint.tla.tools.manifest import load_manifest

from . import diagrams, invariants_page, pins, scenarios, tla_configurations


def changed_manifests(revision: str) -> list[Path]:
    """Return the manifests whose numbers can differ from those at a revision. Without that revision, return all."""
    manifests = {protocol: _manifest_of(protocol) for protocol in MODELLED if (ROOT / _manifest_of(protocol)).is_file()}
    try:
        changed = set(changed_files(find_base(revision)))
    except UnusableError:
        print(f"{revision} is no revision of this clone, so all models are searched", file=sys.stderr)
        changed = set(manifests.values())
    return [ROOT / file for protocol, file in manifests.items() if changed & {file, *protocol_files(protocol)}]


def _manifest_of(protocol: Protocol) -> str:
    return "tla/manifest.toml" if protocol.name == "etcd" else f"tla/manifest_{protocol.name}.toml"


def texts() -> Iterator[tuple[Path, str]]:
    """Yield each generated file other than a manifest, with the text that it must have."""
    yield from ((ROOT / "tla" / name, text) for name, text in tla_configurations.generated().items())
    yield from diagrams.pages().items()
    yield ROOT / "docs/verification/invariants.md", invariants_page.as_markdown()
    yield from scenarios.files().items()


def _renew(file: Path, text: str, *, check: bool) -> bool:
    """Give a file this text, unless ``check`` is set. Return whether it had another one."""
    if file.is_file() and file.read_text(encoding="utf-8") == text:
        return False
    if not check:
        file.write_text(text, encoding="utf-8")
    print(f"{'stale' if check else 'updated'} {file.relative_to(ROOT)}", flush=True)
    return True


def generate(manifests: Sequence[Path], *, check: bool, long: bool) -> int:
    """Renew the numbers in these manifests, and then all other files. Return the exit code."""
    is_stale, wrong_verdicts = False, 0
    for manifest in manifests:
        print(f"searching the configurations of {manifest.relative_to(ROOT)}", file=sys.stderr)
        text, wrong = pins.renewed(manifest, long=long)
        is_stale |= _renew(manifest, text, check=check)
        wrong_verdicts += wrong
    for file, text in texts():
        is_stale |= _renew(file, text, check=check)
    if check and is_stale:
        print("Run `python -m tools.generate` to rewrite these files.", file=sys.stderr)
    return int(bool(wrong_verdicts) or (check and is_stale))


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
        load_manifest()
        manifests = [] if options.no_search else changed_manifests(options.since)
        return generate(manifests, check=options.check, long=options.long)
    except UnusableError as error:
        print(f"tools.generate: {error}", file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
