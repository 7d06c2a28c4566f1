"""Decides which dates and times in a command are those of its launch. Nodes of one job may differ in them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import datetime, timedelta, timezone

LAUNCH_TIME_MINUTES = 15  # A launch script may take this long from ``$(date)`` to the agent's start.

_SEPARATOR = r"[-_.:/T\x20]"


def remove_launch_time(words: Sequence[str], now: datetime) -> list[str]:
    """Replace what ``$(date)`` has written in the last minutes, in the usual formats.

    Other dates and times stay, because they name something, such as the data of one day or a checkpoint.
    """
    may_have_time = re.compile(r"\d\d").search
    if not any(map(may_have_time, words)):
        return list(words)
    minutes = [now - timedelta(minutes=age) for age in range(LAUNCH_TIME_MINUTES + 1)]
    minutes += [minute.astimezone(timezone.utc) for minute in minutes]

    def any_of(*formats: str) -> str:
        texts = {minute.strftime(form) for minute in minutes for form in formats}
        return f"(?:{'|'.join(sorted(texts))})".replace(" ", f"{_SEPARATOR}*")

    seconds = r"[0-5]\d(?:[._]?\d{3,9})?"
    date = any_of("%Y %m %d", "%y %m %d", "%d %m %Y", "%m %d %Y")
    day = any_of("%m %d", "%d %m", "%b %d", "%a %b %d")
    date_and_time = f"(?:{date}|{day}){_SEPARATOR}*{any_of('%H %M')}(?:{_SEPARATOR}?{seconds})?"
    time_alone = f"{any_of(f'%H{_SEPARATOR}%M{_SEPARATOR}')}{seconds}|{any_of('%H:%M')}"
    hundreds = {str(int(minute.timestamp()) // 100) for minute in minutes}
    unix_time = rf"(?:{'|'.join(sorted(hundreds))})\d\d(?:[._]?\d{{3,9}})?"
    pattern = rf"(?<!\d)(?:{date_and_time}|{date}|{time_alone}|{unix_time})(?!\d)"
    return [re.sub(pattern, "<time>", word) if may_have_time(word) else word for word in words]
