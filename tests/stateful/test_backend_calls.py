"""The model of the register accepts what a correct backend can return to PyTorch's handlers, and nothing else."""

import pytest

from rallypoint.testing.handlers.backend_calls import BackendCall, find_deviation


def wrote(state, token, result):
    return BackendCall(state, token, True, result)


def read(result):
    return BackendCall(None, None, True, result)


CREATED = wrote(b"a", None, (b"a", 5, True))
REPLACED = wrote(b"b", 5, (b"b", 9, True))
CORRECT = {
    "a read of no state": [read(None)],
    "a lost race": [CREATED, REPLACED, wrote(b"c", 5, (b"b", 9, False)), read((b"b", 9))],
    "a second creation": [CREATED, wrote(b"c", None, (b"a", 5, False))],
    "a write that is seen before it returns": [CREATED, BackendCall(b"b", 5), read((b"b", 9))],
    "a write that has not arrived": [CREATED, BackendCall(b"b", 5), read((b"a", 5))],
}
WRONG = {
    "two winners of one race": [CREATED, REPLACED, wrote(b"c", 5, (b"c", 11, True))],
    "two creations": [CREATED, wrote(b"c", None, (b"c", 7, True))],
    "a write that is denied after a lost reply": [CREATED, wrote(b"b", 5, (b"b", 9, False))],
    "a refusal of the current token": [CREATED, wrote(b"b", 5, (b"a", 5, False))],
    "a state that nobody has written": [CREATED, read((b"z", 9))],
    "two states with one token": [CREATED, read((b"z", 5))],
    "a creation that returns nothing": [wrote(b"a", None, None)],
}


@pytest.mark.parametrize("case", CORRECT)
def test_correct_calls_are_accepted(case):
    assert find_deviation(CORRECT[case]) == ""


@pytest.mark.parametrize("case", WRONG)
def test_wrong_calls_are_rejected(case):
    assert find_deviation(WRONG[case])
