"""Parses the messages that TLC prints under ``-tool``, and derives a verdict from them.

A verdict needs positive evidence. ``holds`` takes the success message, exit code 0, a state count above zero and an
empty queue; ``violated`` takes one of the known messages, the exit code that belongs to it and a trace. Everything
else, warnings of TLC about the specification included, is ``harness failed`` and carries a reason.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, TypeAlias

from rallypoint.tla.tools.values import State, UnreadableError, parse_state

Verdict: TypeAlias = Literal["holds", "violated", "harness failed"]

DEADLOCK = "deadlock"
TEMPORAL = "temporal"
"""Stands in for a property's name. TLC does not say *which* liveness property failed: check one per run to know it."""
UNNAMED = "something"
"""Stands in for a property's name in a distributed run, where TLC shows only the end of a counterexample."""

_INITIAL_INVARIANT, _INITIAL_PROPERTY = 2107, 2108
_SUCCESS, _TOTALS, _DEPTH, _FINISHED, _SIMULATION = 2193, 2199, 2194, 2186, 2188
_PROGRESS, _SIMULATION_PROGRESS = 2200, 2209
_COVERAGE_START, _COVERAGE, _COVERAGE_DETAIL = 2201, 2772, 2221
_SERVING, _REGISTERED, _BEHAVIOUR = 7000, 7001, 2121
_STATE, _STUTTERING, _BACK_TO = 2217, 2218, 2122
_VERSION = 2262
_GARBAGE_COLLECTOR_ADVICE = 2401
_INITIAL_COUNTS = (2190, 2191, 2207, 2208)
_TRACE_FOLLOWS = (_BEHAVIOUR, 2264)
_ASSERTION, _PARSING_FAILED = 2132, 3002
_ERROR, _WARNING = 1, 3

_NAMED = r"(\S+|line .+ of module \S+)"  # TLC identifies an unnamed part of a property by its location.

_VIOLATIONS = {
    # Each message code maps to TLC's exit code, and to a pattern that finds the property's name.
    _INITIAL_INVARIANT: (12, r"Invariant (\S+) is violated by the initial state"),
    2110: (12, r"Invariant (\S+) is violated"),
    _INITIAL_PROPERTY: (13, rf"Property {_NAMED} is violated by the initial state"),
    2112: (13, rf"Action property {_NAMED} is violated"),
    2114: (11, r"(Deadlock) reached"),
    2116: (13, r"(Temporal) propert.* (?:was|were) violated"),
}

TAIL_LINES = 40


@dataclass(frozen=True, slots=True)
class Step:
    """One state of a counterexample and the action that led to it; the first action is ``Initial predicate``."""

    action: str
    state: State


@dataclass(frozen=True, slots=True)
class Progress:
    """What TLC reports while it runs. A number that it has not reported is 0."""

    generated: int
    states: int
    queued: int


@dataclass(frozen=True, slots=True)
class TlcResult:
    """The result of one run of TLC.

    ``states`` counts distinct states, and ``generated`` all transitions plus the ``initial`` states. ``depth`` counts
    the breadth-first levels from 1, and is exact only with one thread.

    ``coverage`` gives for each action the states that it found first and the transitions that it took, so (0, 0) means
    that it never happened. ``collisions`` is TLC's estimate of the probability that it missed a state because two had
    the same fingerprint.

    ``sampled`` marks a simulation. Then ``holds`` means "not seen to fail", and ``states`` and ``depth`` are 0.
    """

    verdict: Verdict
    seconds: float
    violates: str | None = None
    """The name of the violated invariant or property, or TEMPORAL if TLC gives no name."""
    trace: tuple[Step, ...] = ()
    ending: str = ""
    """How an infinite counterexample goes on: ``stutters for ever``, or ``Wrap, back to step 1`` (counted from 0)."""
    states: int = 0
    generated: int = 0
    initial: int = 0
    depth: int = 0
    coverage: dict[str, tuple[int, int]] = field(default_factory=dict, hash=False)
    collisions: float = 0.0
    sampled: bool = False
    partial: bool = False
    """Only the end of the counterexample is in ``trace``: the distributed server shows no more."""
    registered: int = 0
    """How many of the distributed workers took part."""
    printed: tuple[str, ...] = ()
    """The strings that the specification printed."""
    reason: str = ""
    """Why the harness failed: one line."""
    tail: tuple[str, ...] = ()
    """The last lines that TLC printed, for a failed harness."""
    version: str = ""
    """The version of TLC, as it has printed it."""

    @property
    def edges(self) -> int:
        """The number of transitions: one for each enabled instance of an action, including self loops.

        The dumped graph has as many edges, except that it lacks the transitions that a constraint cuts off.
        """
        return max(0, self.generated - self.initial)

    @property
    def steps(self) -> int:
        """The number of transitions from the initial state to the last state of the counterexample."""
        return max(0, len(self.trace) - 1)


@dataclass(frozen=True, slots=True)
class _Message:
    code: int
    severity: int
    text: str


class Output:
    """Collects the lines of one run. ``feed`` each line, then ask for the ``result``.

    ``serving`` is true once the distributed server accepts workers, and ``registered`` counts those that connected.
    """

    def __init__(self, *, distributed: bool = False) -> None:
        self.serving = False
        self.registered = 0
        self._distributed = distributed
        self._open: list[tuple[int, int, list[str]]] = []
        self._messages: list[_Message] = []
        self._tail: deque[str] = deque(maxlen=TAIL_LINES)
        self._printed: list[str] = []
        # The first lines outside any message are kept, because the parser prints its errors there.
        self._loose: list[str] = []

    def feed(self, line: str) -> Progress | None:
        """Consume one line without its line end. If it completes a progress message, return the progress."""
        start = re.search(r"@!@!@STARTMSG (-?\d+):(\d+) @!@!@", line)
        if start:  # When TLC reports an exception, a message can start in mid-line and inside another message.
            self._text(line[: start.start()])
            self._open.append((int(start[1]), int(start[2]), []))
            return None
        if line.startswith("@!@!@ENDMSG ") and self._open:
            code, severity, lines = self._open.pop()
            if code == _COVERAGE_DETAIL:
                return None
            message = _Message(code, severity, "\n".join(lines).strip())
            self._messages.append(message)
            self.serving = self.serving or code == _SERVING
            self.registered += code == _REGISTERED
            if self._open:  # Add the cause of an exception to the enclosing message.
                self._open[-1][2].append(message.text)
            return _progress(message)
        if counts := _numbers(r'^"progress: (\d+) states, (\d+) queued"', line):  # Faults.tla prints this.
            return Progress(0, *counts)
        self._text(line)
        return None

    def _text(self, line: str) -> None:
        if self._open:
            self._open[-1][2].append(line)
            if self._open[-1][0] == _COVERAGE_DETAIL:
                return
        elif line.startswith('"'):  # This is PrintT of a string. TLC may wrap any other value over several lines.
            self._printed.append(line.strip('"').replace('\\"', '"'))
        elif len(self._loose) < TAIL_LINES and not line.startswith(("Parsing file", "Semantic processing")):
            self._loose.append(line)
        if line.strip():
            self._tail.append(line.rstrip())

    def result(self, exit_code: int, seconds: float, stopped: str = "") -> TlcResult:
        """Return the result with its verdict. If the process was killed, ``stopped`` says why."""
        facts = TlcResult("harness failed", seconds)
        try:
            facts = self._facts(seconds)
            reason = stopped or self._doubt(facts, exit_code)
        except UnreadableError as error:
            reason = stopped or f"TLC's output cannot be read: {error}"
        if reason:
            return replace(facts, reason=_one_line(reason), tail=tuple(self._tail))
        violation = self._violation()
        if violation:
            return replace(facts, verdict="violated", violates=violation[1], ending=self._ending())
        return replace(facts, verdict="holds")

    def _last(self, *codes: int) -> str:
        return next((message.text for message in reversed(self._messages) if message.code in codes), "")

    def _facts(self, seconds: float) -> TlcResult:
        """Return a result with the counts and the trace, but no verdict yet. Raises UnreadableError."""
        sampled = bool(self._last(_SIMULATION))
        totals = _numbers(r"([\d,]+) states generated.*?, ([\d,]+) distinct", self._last(_TOTALS, _PROGRESS))
        sampled_totals = _numbers(r"([\d,]+) states generated", self._last(_SIMULATION_PROGRESS))
        depth = _numbers(r"search is (\d+)", self._last(_DEPTH))
        initial = _numbers(r"(\d+) (?:distinct )?state(?:s|\(s\))? generated", self._last(*_INITIAL_COUNTS))
        estimates = re.findall(r"val = ([\d.E+-]+)", self._last(_SUCCESS))
        return TlcResult(
            "harness failed",
            seconds,
            trace=self._trace(),
            states=totals[1] if totals else 0,
            generated=(sampled_totals or totals or [0])[0],
            initial=initial[0] if initial else 0,
            depth=depth[0] if depth else 0,
            coverage=self._coverage(),
            collisions=max(map(float, estimates), default=0.0),
            sampled=sampled,
            partial=self._distributed,
            registered=self.registered,
            printed=tuple(self._printed),
            version=read_version(self._last(_VERSION)),
        )

    def _coverage(self) -> dict[str, tuple[int, int]]:
        """Sum the counts by action. TLC counts each occurrence in the next-state relation separately."""
        coverage: dict[str, tuple[int, int]] = {}
        for message in self._messages:
            if message.code == _COVERAGE_START:
                coverage.clear()  # TLC repeats the running totals with each progress report and at the end.
            counted = re.match(r"<([^\s(]+).*>: (\d+):(\d+)", message.text) if message.code == _COVERAGE else None
            if counted:
                found, taken = coverage.get(counted[1], (0, 0))
                coverage[counted[1]] = (found + int(counted[2]), taken + int(counted[3]))
        return coverage

    def _trace(self) -> tuple[Step, ...]:
        steps: list[Step] = []
        for message in self._messages:
            if message.code in (_INITIAL_INVARIANT, _INITIAL_PROPERTY):
                return (Step("Initial predicate", parse_state(message.text.partition("\n")[2])),)
            if message.code == _STATE:
                header, _, text = message.text.partition("\n")
                heading = re.match(r"(\d+): <(.+?)(?:\(.*\))?(?: line .*)?>$", header)
                if heading is None or int(heading[1]) != len(steps) + 1:
                    raise UnreadableError(f"not the heading of state {len(steps) + 1}: {header!r}")
                steps.append(Step(heading[2], parse_state(text)))
        return tuple(steps)

    def _ending(self) -> str:
        if self._last(_STUTTERING):
            return "stutters for ever"
        back = re.search(r"(\d+): Back to state: <(\S+)|Back to state (\d+): <(\S+)", self._last(_BACK_TO))
        if back is None:
            return ""
        return f"{back[2] or back[4]}, back to step {int(back[1] or back[3]) - 1}"

    def _violation(self) -> tuple[int, str] | None:
        """Return the exit code and the property's name for the first violation, or None if there is none."""
        for message in self._messages:
            if message.code in _VIOLATIONS:
                exit_code, pattern = _VIOLATIONS[message.code]
                named = re.match(pattern, message.text)
                if named is None:
                    raise UnreadableError(f"violation without a name: {message.text!r}")
                name = named[1].partition(" ")[0]
                return exit_code, {"Temporal": TEMPORAL, "line": TEMPORAL, "Deadlock": DEADLOCK}.get(name, name)
        return (0, UNNAMED) if self._distributed and self._last(_BEHAVIOUR) else None

    def _doubt(self, facts: TlcResult, exit_code: int) -> str:
        """Return why the run supports no verdict, or "" if it supports one."""
        expected = {*_VIOLATIONS, *_TRACE_FOLLOWS}
        for message in self._messages:
            if message.severity == _ERROR and message.code not in expected:
                return " ".join([message.text, *self._details(message)])
            if message.severity == _WARNING and message.code != _GARBAGE_COLLECTOR_ADVICE:
                return f"TLC warns: {message.text}"
        violation = self._violation()
        due = violation[0] if violation else 0
        if exit_code != due:
            return f"TLC ended with exit code {exit_code} where {due} was due"
        if not self._last(_FINISHED):
            return "TLC did not say that it finished"
        if violation:
            return "" if facts.trace else "TLC showed no counterexample"
        return self._missing_evidence(facts)

    def _details(self, message: _Message) -> list[str]:
        """Return what TLC says about an error outside the message itself."""
        if message.code == _PARSING_FAILED:
            return self._loose
        assertion = self._last(_ASSERTION)
        return [] if assertion in message.text else [assertion]

    def _missing_evidence(self, facts: TlcResult) -> str:
        if facts.sampled:
            return "" if facts.generated else "the simulation generated no state"
        if not self._last(_SUCCESS):
            return "TLC did not say that it found no error"
        if not (facts.states and facts.initial and facts.depth):
            return "TLC found no initial state: nothing was checked"
        if not re.search(r"\b0 states left on queue", self._last(_TOTALS)):
            return f"TLC left states unexplored: {self._last(_TOTALS)}"
        return ""


def computed(said: Sequence[str], registered: int) -> int | None:
    """Sum the transitions that the distributed workers have printed, or return None unless all have done so.

    ``registered`` is the number of workers. The server's own total is higher, because it counts some states twice.
    """
    counts = [int(count) for text in said for count in re.findall(r"work completed at: .* Computed: (\d+)", text)]
    return sum(counts) if len(counts) == registered > 0 else None


def with_transitions(result: TlcResult, transitions: int | None) -> TlcResult:
    """Add the workers' count of transitions to a distributed result. Without it, "holds" becomes "harness failed"."""
    if transitions is None and result.verdict == "holds":
        return replace(result, verdict="harness failed", reason="a worker ended without saying what it computed")
    return replace(result, generated=result.initial + (transitions or 0))


def _numbers(pattern: str, text: str) -> list[int]:
    found = re.search(pattern, text)
    return [int(number.replace(",", "")) for number in found.groups()] if found else []


def _progress(message: _Message) -> Progress | None:
    if message.code == _SIMULATION_PROGRESS and (checked := _numbers(r"([\d,]+) states", message.text)):
        return Progress(checked[0], 0, 0)
    if message.code != _PROGRESS:
        return None
    pattern = r"([\d,]+) states generated.*?, ([\d,]+) distinct states found.*?, ([\d,]+) states left"
    numbers = _numbers(pattern, message.text)
    return Progress(*numbers) if numbers else None


def _one_line(text: str, limit: int = 400) -> str:
    line = " ".join(text.split())
    return line if len(line) <= limit else line[: limit - 3] + "..."


def read_version(text: str) -> str:
    """Return the version that TLC has printed, or "". Leave out the placeholder that some builds have for a date."""
    found = re.search(r"TLC2 Version (.*\S)", text)
    return found[1].replace(" of Day Month 20??", "") if found else ""
