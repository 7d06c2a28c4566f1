"""Reads the agents' logs. No other part of the invariants knows how a line is worded."""

from __future__ import annotations

import math
import re
from enum import Enum
from typing import NamedTuple

from rallypoint.testing.cluster import Cluster, LogLine


class Says(Enum):
    """What a line, or a part of one, can say."""

    ROUND = r"^round \d+:"
    PLACE = r"^round (?P<round>\d+): (?P<size>\d+) node.*; this node has rank (?P<rank>\d+)$"
    EARLIER_SIZE = r" \(was (\d+)\)"
    NODES_CAME = r" joined"
    NODES_WENT = r"; lost | left;| a standby"
    HOST_WAS_RESET = r"lost (\w+) \(connection reset\)"
    HOST_WAS_SILENT = r"lost (\w+) \(no heartbeat\)"
    HOST_LEFT = r"(\w+) left"
    HOST_FAILED = r"a worker failed on (\w+) \(restart (\d+) of (\d+)\)"
    DOWN_TIME = r"; down ([\d.]+) s"
    FAILURE = r"failed on (?P<details>.*)"
    STACKS = r"^the stacks of rank (?P<rank>\d+):"
    LOSS = r"^lost |all its nodes are back"
    NEW_ATTEMPT = r"^(round |FAULT|the rank exchange was interrupted)"

    RETURN_CHARGED = r"the same host keeps being lost \(restart (\d+)\)"
    SUCCESS = r"^the job has succeeded in round (\d+) \(restarts: (\d+);"
    NOT_NEEDED = r"is not needed"
    JOB_FAILURE = r"the job has failed in round .*? in total\): (?P<cause>.*?)(\. The first failure|\n|$)"
    TOO_FEW_NODES = r"too few nodes remain and no restart is left"
    REPEATED_LOSS = r"times or more"
    FATAL_EXIT = r"fatal_exit_codes forbids a restart"
    NO_RESTART_LEFT = r"--max-restarts is exhausted"
    OUTCOME_UNKNOWN = r"outcome is unknown"
    TIMED_OUT = r"rendezvous timed out"
    TURNED_AWAY = r"goes on without this node"
    ONLY_HOSTS = r"has left the job, but keeps hosting its store"

    WAITING = r"waiting| \(\d+ s\)$"
    WAITING_TIME = r"(?s)^(?P<what>.*) \((?P<seconds>\d+) s\)$"
    JOINED_HOSTS = r"^waiting for nodes: .*?: (?P<hosts>.*) \("
    HEARTBEAT_NOT_RENEWED = r"not renewed"
    TROUBLE = (
        r"going on without|is back after|not renewed|no contact with|is left to its TTL|is lost:"
        r"|was blocked|has no effect|a lost node may cost|^run 'job': "
    )
    WATCHES_FAIL = r"this node polls|Forbidden"
    USUAL_WARNING = (
        r"sent SIGTERM|gloo: connection closed|is a standby|is not needed|the rank exchange was interrupted"
        r"|:29400 cannot be reached.*trying again"
    )

    HOST = r"host\d+"
    RANK = r"\brank (\d+)\b"
    DURATION = r"[\d.]+ s\b"

    def __init__(self, pattern: str) -> None:
        self.pattern = re.compile(pattern)

    def is_in(self, text: str, *values: object) -> bool:
        """Does the text say this, and with these values if any are given?"""
        if not values:
            return self.pattern.search(text) is not None
        return any(match.groups() == tuple(map(str, values)) for match in self.pattern.finditer(text))

    def values_in(self, text: str) -> list[str]:
        return self.pattern.findall(text)


class Statement(NamedTuple):
    """A line with the named parts of what it says."""

    time: float
    node: str
    text: str
    parts: re.Match[str]


class Log:
    """The logs of all nodes of a job. A simulated log only grows, so only its new lines are searched."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._found: dict[Says, tuple[int, list[Statement]]] = {}

    def find(self, says: Says, node: str = "", start: float = 0, end: float = math.inf) -> list[Statement]:
        """Return the lines of that time that say this, of one node or of all."""
        searched, found = self._found.get(says, (0, []))
        lines = self._cluster.logs()
        found += [Statement(*line, parts) for line in lines[searched:] if (parts := says.pattern.search(line.text))]
        if self._cluster.is_simulated:
            self._found[says] = len(lines), found
        return [line for line in found if start <= line.time <= end and node in ("", line.node)]


def without_durations(line: LogLine) -> str:
    return Says.DURATION.pattern.sub("", line.text)
