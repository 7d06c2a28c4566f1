"""The state machines of the store and the backend can fail. To repeat a failure, paste its story into a test here."""

from contextlib import closing

import pytest
from call_machines import V2StoreMachine

from rallypoint.testing.calls.machine import NotLinearizableError
from rallypoint.testing.calls.simulated import SimulatedTestbed
from rallypoint.testing.calls.wire import Symptom

pytestmark = [pytest.mark.ci, pytest.mark.timeout(0)]


def test_a_planted_bug_is_found_and_its_story_is_short(monkeypatch):
    """The store no longer cancels a creation whose reply has not come."""
    with closing(SimulatedTestbed(1, Symptom.RESET)) as testbed:
        rules = testbed.module("rallypoint.model.store.operation").Rules(cancel_creations=False)
        monkeypatch.setattr(testbed.module("rallypoint.impl.store.v2")._Requests, "rules", rules)
    with pytest.raises(NotLinearizableError) as failure:
        V2StoreMachine.run(200, max_failures=1)
    story = str(failure.value).partition("\n\n")[2]
    assert len(story.splitlines()) < 10
    with pytest.raises(NotLinearizableError):
        exec(story)
