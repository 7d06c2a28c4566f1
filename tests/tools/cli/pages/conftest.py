"""A headless browser for all tests of pages. Without one, the tests say so, and in CI they fail."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest
from browsing import Browser, opened


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    try:
        with opened() as started:
            yield started
    except FileNotFoundError as error:
        reason = f"not checked: pages in a browser ({error})"
        assert not os.environ.get("CI"), reason
        pytest.skip(reason)
