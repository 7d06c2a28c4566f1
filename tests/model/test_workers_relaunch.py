"""What a launch does with a dead agent's workers, as model/agent/workers/relaunch.py states it."""

import pytest

from rallypoint.model.agent.workers.relaunch import Treatment, choose_treatment, select_variables
from rallypoint.model.agent.workers.status import Usage

STARTED = Usage(cpu_s=0.1, read_bytes=100_000)


@pytest.mark.parametrize("has_same_variables", [False, True])
@pytest.mark.parametrize(
    ("usage", "has_outputs", "is_late", "is_killed"),
    [
        pytest.param(STARTED, False, True, True, id="no work"),
        pytest.param(STARTED, False, False, False, id="early"),
        pytest.param(STARTED, True, True, False, id="an open file"),
        pytest.param(STARTED._replace(written_bytes=1), False, True, False, id="a byte"),
        pytest.param(STARTED._replace(cpu_s=2), False, True, False, id="a computation"),
        pytest.param(Usage(), False, True, False, id="no counters"),
    ],
)
def test_only_orphans_that_have_nothing_to_lose_are_killed(usage, has_outputs, is_late, is_killed, has_same_variables):
    otherwise = Treatment.ASK if has_same_variables else Treatment.WAIT
    treatment = choose_treatment(usage, has_outputs=has_outputs, has_same_variables=has_same_variables, is_late=is_late)
    assert treatment is (Treatment.KILL if is_killed else otherwise)


def test_another_terminal_does_not_make_another_run():
    names = "SSH_CONNECTION", "TMUX_PANE", "OLDPWD", "_", "SEED", "TERMINATE_AT"
    assert select_variables(dict.fromkeys(names, "1")) == [("SEED", "1"), ("TERMINATE_AT", "1")]
