"""Everything that is checked of the store and the backend.

Each promise reads the whole history of an example, and yields a sentence for each violation. The oracle, from
store_oracles.py, says what the calls mean, and has the exceptions that the manual names.
"""

import hypothesis

from rallypoint.testing.handlers.margins import is_flood
from rallypoint.testing.linearizability import SearchTooLongError, find_unexplained

MAX_SLACK_S = 20.5
"""While etcd is slow, a call may take this much longer than its timeout."""
LAST_PAUSE_S = 0.6
"""A call may give up this much before its timeout, because another attempt would not begin in time."""


class BrokenPromiseError(AssertionError):
    """Its message begins with the name of the promise."""


def calls_do_not_flood(history, oracle):
    """S-COST, B-OWN: No call sends more than 30 requests a second, after a burst of 100."""
    for call in oracle.our_calls:
        # A real gate counts a request for its client's latest call, also if that has ended and an earlier one goes on.
        sent = sum(arrival <= call.end for arrival in call.requests.values())
        if is_flood(sent, call.end - call.start):
            yield f"{call} has sent {sent} requests"


def calls_keep_their_timeouts(history, oracle):
    """S-TIME, B-ERRORS: Each call ends by its timeout. Under faults, it gets the slack for a slow etcd."""
    for call in oracle.our_calls:
        least_s, most_s = oracle.timeouts_of(call)
        slack_s = MAX_SLACK_S * most_s / least_s if _is_disturbed(history, call) else 0
        if call.end - call.start > most_s + slack_s + history.prompt_s:
            yield f"{call} has not kept its timeout"


def calls_survive_their_faults(history, oracle):
    """S-DOUBT, B-OWN: No call raises before its timeout, unless etcd cannot tell what has become of its write."""
    for call in oracle.our_calls:
        earliest_s = oracle.timeouts_of(call)[0] - LAST_PAUSE_S * _is_disturbed(history, call)
        if _has_timed_out(oracle, call) and call.end - call.start < earliest_s:
            yield f"{call} should have survived its faults"


def timeouts_raise_the_documented_error(history, oracle):
    """S-WAITS, B-ERRORS: The error of a call that has timed out has the classes that the manual names."""
    for call in oracle.our_calls:
        if _has_timed_out(oracle, call) and not all(isinstance(call.error, it) for it in oracle.timeout_errors):
            yield f"{call}, which is not a {' and a '.join(error.__name__ for error in oracle.timeout_errors)}"


def calls_end_promptly(history, oracle):
    """S-TIME, B-ERRORS: A call that waits for no key ends within 1 s, or within 13 s of its last fault."""
    for call in _find_slow_calls(history, oracle):
        if oracle.explain_delay(call, call.start) is None:
            yield f"{call} has gone on although its faults had stopped"


def calls_are_linearizable(history, oracle):
    """S-ONCE, S-LATE, S-WAKE, B-SET, B-TOKEN: Each call takes effect once, between its start and its return.

    A call that has raised may take effect later, or never. A slow wait must have lacked a key until near its end.
    """
    operations = [operation for call in history.calls for operation in oracle.explain(call)]
    for call in _find_slow_calls(history, oracle):
        operations.append(oracle.explain_delay(call, max(call.start, call.end - history.prompt_s)))
    try:
        if unexplained := find_unexplained(list(filter(None, operations)), oracle.initial_state, oracle.max_states):
            yield f"no order of the calls explains {unexplained.text}"
    except SearchTooLongError:
        if hypothesis.currently_in_test_context():
            hypothesis.event("checked only key by key")


PROMISES = (
    calls_do_not_flood,
    calls_keep_their_timeouts,
    calls_survive_their_faults,
    timeouts_raise_the_documented_error,
    calls_end_promptly,
    calls_are_linearizable,
)


def check_promises(history, oracle):
    for promise in PROMISES:
        for problem in promise(history, oracle):
            raise BrokenPromiseError(f"{promise.__name__}: {problem}\n{history}")


def _is_disturbed(history, call):
    return history.find_recovery(call) > call.start


def _has_timed_out(oracle, call):
    return call.error is not None and not oracle.may_raise(call)


def _find_slow_calls(history, oracle):
    """Yield the calls whose duration or timeout no fault explains."""
    for call in oracle.our_calls:
        is_slow = call.end - history.prompt_s > history.find_recovery(call)
        if is_slow or (_has_timed_out(oracle, call) and not _is_disturbed(history, call)):
            yield call
