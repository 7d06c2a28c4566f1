"""A real browser, headless, for all tests of pages; where there is none they say so, and in CI there must be one."""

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
