"""Reads a user's cfg file, and refuses what TLC could read differently.

TLC takes a character that it does not know, or a comment that is not closed, for the end of the file. It says nothing,
and does not check what follows. So only the plain words and symbols are accepted here, and TLC gets no comments.
"""

from __future__ import annotations

import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from rallypoint.model.errors import UnusableError

_PLURALS = {
    "CONSTANTS": "CONSTANT",
    "INVARIANTS": "INVARIANT",
    "PROPERTIES": "PROPERTY",
    "CONSTRAINTS": "CONSTRAINT",
    "ACTION_CONSTRAINTS": "ACTION_CONSTRAINT",
}
_KEYWORDS = {
    *_PLURALS.values(),
    *("SPECIFICATION", "INIT", "NEXT", "SYMMETRY", "VIEW", "CHECK_DEADLOCK"),
    *("TYPE", "TYPE_CONSTRAINT", "ALIAS", "POSTCONDITION", "_PERIODIC", "_RL_REWARD", "_POSSIBLE"),  # In some versions.
}
_TOKEN = re.compile(
    r'(?P<gap>[ \t\n]+|\\\*.*)|\(\*|\w+|"(?:[^"\\\n]|\\["\\tnfr])*"|<-|(?!==|--)[-={},()\[\]!]', re.ASCII
)
_COMMENT_MARK = re.compile(r"\(\*|\*\)")


@dataclass(frozen=True, slots=True)
class Token:
    """A word, a number, a string or a symbol, and its offset in the file's text."""

    text: str
    start: int

    @property
    def end(self) -> int:
        return self.start + len(self.text)


@dataclass(frozen=True, slots=True)
class Cfg:
    """The text of a cfg file, and the name of that file for messages. Each method raises UnusableError."""

    text: str
    file: str

    def names(self, keyword: str) -> tuple[str, ...]:
        """Return the names in all sections with this keyword."""
        return tuple(token.text for token in self._sections().get(keyword, ()))

    def numbers(self) -> dict[str, int]:
        """Return the constants whose value is a number."""
        return {name: int(value.text) for name, value in self._values().items() if value.text.isdecimal()}

    def with_numbers(self, numbers: Mapping[str, int]) -> str:
        """Return the text with these values of constants. Those that the file leaves out are added."""
        text, values = self.text, self._values()
        for name, value in reversed(values.items()):
            if name in numbers and not value.text.isdecimal():
                raise self._refusal(value.start, f"{name} cannot be changed", "give it a number here")
            text = f"{text[: value.start]}{numbers.get(name, value.text)}{text[value.end :]}"
        added = "".join(f"CONSTANT {name} = {number}\n" for name, number in numbers.items() if name not in values)
        return f"{text}\n{added}" if added else text

    def without_comments(self) -> Cfg:
        """Return the file with each token in its place, so that TLC's messages name the right lines."""
        characters = list(re.sub(r".", " ", self.text))
        for token in self._tokens():
            characters[token.start : token.end] = token.text
        return Cfg("".join(characters), self.file)

    def _values(self) -> dict[str, Token]:
        """Return the first token of each plain constant's value, in the order of the file."""
        tokens = self._sections().get("CONSTANT", [])
        values: dict[str, Token] = {}
        for before, name, sign, value in zip([None, *tokens], tokens, tokens[1:], tokens[2:], strict=False):
            is_qualified = value.text == "[" or (before is not None and before.text == "!")
            if sign.text in ("=", "<-") and name.text != ")" and not is_qualified:
                if name.text in values:
                    raise self._refusal(name.start, f"{name.text} has a value already", "keep one of the two")
                values[name.text] = value
        return values

    def _sections(self) -> dict[str, list[Token]]:
        sections: dict[str, list[Token]] = defaultdict(list)
        keyword = previous = ""
        for token in self._tokens():
            if (word := _PLURALS.get(token.text, token.text)) in _KEYWORDS:
                keyword = word
            elif not keyword:
                raise self._refusal(token.start, f"{token.text!r} is no keyword", "begin with one, such as CONSTANT")
            elif keyword != "CONSTANT" and not re.fullmatch(r"\w+", token.text):
                raise self._refusal(token.start, f"{token.text!r} after {keyword}", "list only names, between spaces")
            elif token.text.startswith('"') and previous not in ("=", "{", ",", "(", "]"):
                raise self._refusal(token.start, f"{token.text} is the value of no constant", "remove it")
            else:
                sections[keyword].append(token)
            previous = token.text
        return sections

    def _tokens(self) -> Iterator[Token]:
        offset = 0
        while offset < len(self.text):
            found = _TOKEN.match(self.text, offset)
            if found is None:
                character = self.text[offset]
                what = f"TLC may stop reading at {character!r}, {unicodedata.name(character, 'a control character')}"
                raise self._refusal(offset, what, "remove it, or type the ASCII character that is meant")
            if found[0] == "(*":
                offset = self._end_of_comment(offset)
                continue
            if not found["gap"]:
                yield Token(found[0], offset)
            offset = found.end()

    def _end_of_comment(self, start: int) -> int:
        depth = 0
        for mark in _COMMENT_MARK.finditer(self.text, start):
            depth += 1 if mark[0] == "(*" else -1
            if not depth:
                return mark.end()
        raise self._refusal(start, "the comment is not closed", "end each (* with its own *)")

    def _refusal(self, offset: int, what: str, todo: str) -> UnusableError:
        line = self.text.count("\n", 0, offset) + 1
        return UnusableError(what, f"{self.file}, line {line}", todo)
