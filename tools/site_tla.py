"""A hook of MkDocs that colours TLA+. Pygments has no lexer for it, so the tokens come from tree-sitter's grammar."""

# mypy: disable-error-code="import-not-found"
# Only `make docs` installs tree-sitter, in an environment of its own.

from __future__ import annotations

from collections.abc import Iterator
from importlib.resources import files
from itertools import groupby
from typing import Any

import pygments
import tree_sitter_tlaplus
from pygments.formatters import HtmlFormatter
from pygments.token import Token
from tree_sitter import Language, Parser, Query, QueryCursor

LANGUAGE = Language(tree_sitter_tlaplus.language())
HIGHLIGHTS = Query(LANGUAGE, (files(tree_sitter_tlaplus) / "queries/highlights.scm").read_text(encoding="utf-8"))
TOKEN_OF_CAPTURE = {
    "keyword": Token.Keyword,
    "type": Token.Keyword.Type,
    "number": Token.Number,
    "string": Token.String,
    "constant": Token.Name.Constant,
    "operator": Token.Name.Function,
    "comment": Token.Comment,
}


def on_config(config: Any) -> None:
    fence = {"name": "tla", "class": "highlight", "format": _as_html}
    config.mdx_configs.setdefault("pymdownx.superfences", {})["custom_fences"] = [fence]


def _as_html(source: str, *_: object, **__: object) -> str:
    """Only a whole module gets line numbers, because those of an excerpt would differ from its file's."""
    formatter = HtmlFormatter(linenos="table" if "- MODULE " in source else False, wrapcode=True)
    return str(pygments.format(_tokens(source.encode()), formatter))


def _tokens(source: bytes) -> Iterator[tuple[Any, str]]:
    captures = QueryCursor(HIGHLIGHTS).captures(Parser(LANGUAGE).parse(source).root_node)
    token_at: dict[int, Any] = {}
    for capture, token in TOKEN_OF_CAPTURE.items():
        for node in captures.get(capture, ()):
            token_at |= dict.fromkeys(range(node.start_byte, node.end_byte), token)
    for token, offsets in groupby(range(len(source)), lambda offset: token_at.get(offset, Token.Text)):
        yield token, bytes(source[offset] for offset in offsets).decode()
