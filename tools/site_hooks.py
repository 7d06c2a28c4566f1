"""The hooks by which MkDocs turns the manual's plain Markdown into a site that needs no other host.

They add a page for each module of the Python API, and for each file or folder outside docs/ that a page links to.
A module that the manual links to gets its docstrings rendered, because they hold the thresholds and the rare cases.
They also draw the diagrams if Graphviz is installed, and translate what MkDocs reads differently from CommonMark.
"""

# mypy: disable-error-code="import-not-found"
# Only `make docs` installs MkDocs, in an environment of its own.

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, InclusionLevel

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
API_PAGE = DOCS / "reference/python_api.md"
API_ROW = re.compile(r"^\| `(rallypoint\.[\w.]+)` \|(.*\|)(.*)\|$", re.M)
LINK = re.compile(r"(?<=\]\()(?!https?:)[^)\s#]+")
DIAGRAM = re.compile(r"^```mermaid\n(.*?)^```$", re.M | re.S)
LIST_ITEM = re.compile(r"^(\* |\d\. ).*\n(?:\n* .*\n)+", re.M)
NOT_SEARCHED = "---\nsearch: {exclude: true}\nhide: [navigation, toc]\n---\n"
WITH_DOCSTRINGS = "{filters: ['!^__'], docstring_style: null, show_root_heading: false, skip_local_inventory: true}"
PRINT_CONFIGURATIONS = "from tools.tla_configurations import page; print(page())"


def on_config(config: Any) -> None:
    """List the modules in the last section of the navigation."""
    config.nav[-1]["Python API"] += [{name.removeprefix("rallypoint."): f"api/{name}.md"} for name in _public_names()]


def on_files(files: Any, config: Any) -> None:
    """Replace each page by its translation, and add the generated files."""
    configurations = subprocess.check_output(
        [sys.executable, "-c", PRINT_CONFIGURATIONS], cwd=ROOT, encoding="utf-8", timeout=120
    )
    pages = {**dict(_linked_pages()), **dict(_api_pages()), "source/tla/configurations.md": configurations}
    for uri, content in pages.items():
        if file := files.get_file_from_path(uri):
            file.content_string = content
        else:
            files.append(File.generated(config, uri, content=content, inclusion=InclusionLevel.NOT_IN_NAV))


def _public_names() -> dict[str, list[str]]:
    rows = API_ROW.findall(API_PAGE.read_text(encoding="utf-8"))
    return {module: re.findall(r"`(\w+)`", names) for module, _, names in rows}


def _api_pages() -> Iterator[tuple[str, str]]:
    for module, names in _public_names().items():
        entries = (f"::: {module}.{name}\n    options: {{inherited_members: {_inherited(name)}}}" for name in names)
        yield f"api/{module}.md", "\n\n".join([f"# `{module}`", *entries])


def _inherited(name: str) -> list[str]:
    """Return the public methods that a class has from an internal base class."""
    if name.endswith("Handler"):
        return ["next_rendezvous", "num_nodes_waiting", "is_closed", "set_closed", "end_job", "shutdown"]
    return ["rendezvous_barrier"] if name == "EtcdRendezvous" else []


def _linked_pages() -> Iterator[tuple[str, str]]:
    """Yield the pages of docs/, all that they lead to, and their diagrams. MkDocs reports a link to a missing file."""
    paths = sorted(DOCS.rglob("*.md"))
    in_manual = {(page.parent / link).resolve() for page in paths for link in LINK.findall(_read_as_markdown(page))}
    for path in paths:
        is_rule = path in in_manual and path.suffix == ".py" and path.relative_to(ROOT).parts[0] in ("model", "impl")
        uri, text = _uri_of(path), _read_with_docstrings(path) if is_rule else _read_as_markdown(path)
        if path.is_dir() or path.suffix == ".md":
            targets = {link: (path.parent / link).resolve() for link in LINK.findall(text)}
            paths += sorted({one for one in targets.values() if one.exists() and DOCS not in one.parents} - {*paths})
            text = _translate(_point_links(text, uri, targets))
            for number, diagram in enumerate(DIAGRAM.finditer(text) if shutil.which("dot") else ()):
                picture = Path(uri).with_suffix(f".{number}.svg")
                yield picture.as_posix(), _draw(diagram[1])
                text = text.replace(diagram[0], f"[![A diagram]({picture.name})]({picture.name})")
        if path == API_PAGE:
            text = API_ROW.sub(r"| [`\1`](../api/\1.md) |\2\3|", text)
        yield uri, text


def _uri_of(path: Path) -> str:
    if DOCS in path.parents:
        return path.relative_to(DOCS).as_posix()
    return f"source/{os.path.relpath(path, ROOT).removesuffix('.md')}.md"


def _read_as_markdown(path: Path) -> str:
    """Return a page as it is, a folder as a list of links, and any other file as a block of code."""
    if path.suffix == ".md":
        return path.read_text(encoding="utf-8")
    head = f"{NOT_SEARCHED}# `{path.relative_to(ROOT)}`\n\n"
    if path.is_dir():
        names = sorted(one.name for one in path.glob("[!._]*") if one.suffix != ".egg-info")
        return head + "".join(f"* [`{name}`]({path.name}/{name})\n" for name in names)
    return head + _as_block(path)


def _read_with_docstrings(path: Path) -> str:
    name = path.relative_to(ROOT)
    module = ".".join(("rallypoint", *name.with_suffix("").parts)).removesuffix(".__init__")
    return f"# `{name}`\n\n::: {module}\n    options: {WITH_DOCSTRINGS}\n\n## Source\n\n{_as_block(path)}"


def _as_block(path: Path) -> str:
    return f"``````{path.suffix[1:]}\n{path.read_text(encoding='utf-8', errors='replace')}\n``````\n"


def _draw(diagram: str) -> str:
    """Return a Mermaid diagram as SVG. Graphviz draws it, because the theme would load Mermaid from another host."""
    lines = ["node [shape=box style=rounded fontname=sans fontsize=11]", "edge [fontname=sans fontsize=10]"]
    for line in map(str.strip, diagram.splitlines()[1:]):
        if edge := re.fullmatch(r"(\S+) --> (\w+)(?:: (.*))?", line):
            lines.append(f'"{edge[1]}" -> "{edge[2]}" [label=" {edge[3] or ""}"]')
        elif state := re.fullmatch(r"(\w+): (.*)", line):
            lines.append(f'"{state[1]}" [label="{textwrap.fill(state[2], 24)}"]')
        else:
            raise ValueError(f"cannot draw {line!r}: use only the states and transitions of a stateDiagram-v2")
    source = "\n".join(["digraph {", *lines, '"[*]" [shape=point width=0.15]', "}"])
    return subprocess.check_output(["dot", "-Tsvg"], input=source, text=True, timeout=60)


def _point_links(text: str, uri: str, targets: dict[str, Path]) -> str:
    return LINK.sub(lambda link: os.path.relpath(_uri_of(targets[link[0]]), Path(uri).parent), text)


def _translate(text: str) -> str:
    """Drop the tests' mark from blocks, unescape the bars in a table's code, and indent lists by four spaces."""
    text = text.replace("```sh run\n", "```sh\n")
    text = re.sub(r"(?m)^\|.*", lambda row: re.sub("`[^`]*`", lambda code: code[0].replace(r"\|", "|"), row[0]), text)
    return LIST_ITEM.sub(lambda item: item[0].replace("\n" + " " * len(item[1]), "\n    "), text)
