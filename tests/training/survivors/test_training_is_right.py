"""At one world size, a job with faults ends with the weights and the saved results of plain DDP without faults.

Only a script with a mistake may fail instead, after a fault, and with an error that names the cause.
Going back to the checkpoint is always right, so three in five examples also demand that no step is repeated.
With ``--device cuda`` or ``--device npu``, the first two tests train on this machine's devices.
"""

import os
import re
import tempfile
from pathlib import Path

import composed_training as parts
import pytest
import torch
from composed_training import Event, Script, Training
from forked_workers import ForkedJob
from hypothesis import assume, event, given, settings
from hypothesis import strategies as st
from samples import sized, slow_except
from training_devices import CPUS, find_devices
from unusual_parts import DIFFERING, KEPT, NOT_KEPT

from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci
BODY = "in the loop's body"


@st.composite
def scripts(draw, mistakes=(), unusual_parts=()):
    choices = parts.OPTIMIZERS, parts.SCHEDULERS, parts.PRECISIONS, parts.LOADERS, parts.VALIDATIONS
    script = Script(*(draw(st.sampled_from(list(each))) for each in choices))
    chosen = frozenset(part for part in parts.PARTS if draw(st.booleans()))
    mistake = draw(st.just("") | st.sampled_from(["", *mistakes]))
    unusual = "" if mistake else draw(st.sampled_from(["", *unusual_parts]))
    # A checkpoint lacks what no new worker can get, and PyTorch rounds NAdam's state when it loads one.
    if mistake or unusual in NOT_KEPT or script.optimizer == "nadam":
        chosen -= {"checkpoints"}
    if unusual in ("observer", "growing queue", "TorchScript"):  # AveragedModel cannot follow these.
        chosen -= {"average"}
    return script._replace(parts=chosen, mistake=mistake, unusual=unusual)


@st.composite
def harmless_events(draw, script, devices):
    """Draw an event that comes after a commit and before any early stop, and after which the state must be kept."""
    action = draw(st.sampled_from(["drain", "join"] if devices.kind == "npu" else ["kill", "raise", "drain", "join"]))
    if script.validation == "in after_step":
        places, steps = [each for each in parts.PLACES if each not in ("start", "copy", "load")], [1, 2, 3, 4, 5]
    else:  # All ranks are in the middle of an epoch, and have left the work after their last commit.
        places, steps = ["before commit"], [1, 4]
    return Event(action, draw(st.sampled_from(places)), draw(st.sampled_from(steps)), draw(st.integers(0, 2)))


EVENTS = st.builds(
    Event,
    st.just("kill") | st.sampled_from(parts.ACTIONS),
    st.sampled_from(parts.PLACES),
    st.sampled_from([4, *range(parts.STEPS + 1)]),
    st.integers(0, 2),
)


def run_job(worker, size):
    """Return its saved results, or None if it has failed. Its folder stays the current one."""
    os.chdir(tempfile.mkdtemp())
    if not ForkedJob(worker, size).run():
        return None
    return {path.name: torch.load(path, "cpu") for path in Path().glob("*.pt") if path.name != "checkpoint.pt"}


@isolated(300)
def check(script, events, devices=CPUS, *, must_keep=False):
    """Check the promise, and return how the job has kept it."""
    results = run_job(lambda: Training(script, events, devices).run_in_rounds(), script.size)
    log = Path("log").read_text()
    if results is None:
        assert "the training goes on from step" in log, log
        if script.unusual in DIFFERING:  # The ranks are first compared after the fault, which might be the cause.
            assert re.search("goes on from step 1:(?s:.*)Error: .*'model' differs", log), log
        else:
            assert script.mistake, log
            assert re.search(f"Error: .*{parts.MISTAKES[script.mistake]}", log), log
        return "failed"
    steps = [line.split()[1] for line in set(Path("steps").read_text().splitlines())]
    had_event = any(Path().glob("event-*"))
    expected = run_job(lambda: Training(script, (), devices).run_plainly(), script.size)
    assert expected, Path("log").read_text()
    tolerance = 1e-7 if script.size > 2 else 0
    torch.testing.assert_close(results, expected, rtol=0, atol=tolerance, msg=lambda problem: f"{problem}\n{log}")
    if must_keep:
        assert "would send the job back" not in log, log
    if script.unusual in NOT_KEPT.keys() - {"annealed buffer"} and "goes on from step" not in log:
        assert "would send the job back" in log, log
    if len(steps) > len(set(steps)):
        assert not must_keep, log
        assert may_lose_steps(script, events, devices), log
        return "went back"
    return "went on" if had_event else "had no event"


def may_lose_steps(script, events, devices):
    loses_all = len(events) > 1 or any(each.action in ("restart", "nan", "spike") for each in events)
    loses_all |= devices.kind == "npu" and any(each.action in ("kill", "raise") for each in events)
    return script.mistake or script.unusual in NOT_KEPT or script.validation != "in after_step" or loses_all


@pytest.fixture(scope="module")
def devices(request):
    found = find_devices(request.config.option.device)
    for item in request.session.items if found != CPUS else ():
        if item.path == request.path and "devices" in item.fixturenames:
            item.user_properties.append(("devices", f"the property of keep_workers ran on {found}"))
    return found


@settings(max_examples=sized(ci=3, slow=300))
@given(st.data())
def test_a_correct_training_keeps_its_state_and_never_says_that_it_cannot(devices, data):
    script = data.draw(scripts(unusual_parts=KEPT if devices == CPUS else ()))
    assume(devices.can_run(script))
    assert check(script, [data.draw(harmless_events(script, devices))], devices, must_keep=True) == "went on"


@settings(max_examples=sized(ci=3, slow=200))
@given(scripts(parts.MISTAKES, KEPT | NOT_KEPT), st.lists(EVENTS, min_size=1, max_size=2))
def test_the_training_is_right_or_the_job_says_that_it_is_not(devices, script, events):
    assume(devices.can_run(script))
    event(f"the job {check(script, events, devices)}")


PARTS_IN_CI = "bystanders", "observer", "large queue", "max_norm", "annealed buffer"


@pytest.mark.parametrize("part", slow_except([*KEPT, *NOT_KEPT], *PARTS_IN_CI))
def test_an_unusual_part_changes_no_result(part):
    result = check(Script(unusual=part), [Event("kill", "before commit", 4, 0)], must_keep=part in KEPT)
    assert result == ("went on" if part in KEPT else "went back")


def test_rows_that_earlier_steps_have_scaled_on_one_rank_are_not_kept():
    assert check(Script(unusual="large max_norm"), [Event("kill", "forward", 4, 0)]) == "went back"


@pytest.mark.parametrize("mistake", parts.MISTAKES)
def test_no_usual_mistake_goes_unnoticed(mistake):
    place = "validation" if mistake.startswith(("swapped", "large")) else "before commit"
    step = 5 if "scheduler" in mistake else 4
    assert check(Script(mistake=mistake), [Event("kill", place, step, 0)]) in ("failed", "went back")


@pytest.mark.parametrize(
    ("script", "fault", "result"),
    [
        (Script(scheduler="by hand", parts=frozenset(parts.PARTS), validation=BODY), ("kill", "backward", 4, 0), "on"),
        (Script(loader="stateful", validation=BODY), ("kill", "backward", 4, 1), "on"),
        (Script(validation=BODY), ("drain", "forward", 2, 0), "on"),
        (Script(validation=BODY), ("kill", "end", 9, 0), "on"),
        (Script(validation="between loops"), ("kill", "commit", 2, 0), "back"),
        (Script(mistake="generator for each rank", validation=BODY), ("kill", "backward", 1, 0), "back"),
        (Script(scheduler="plateau"), ("kill", "save", 6, 0), "on"),
        (Script(parts=frozenset({"early stopping"})), ("kill", "end", 6, 0), "on"),
        (Script(parts=frozenset({"checkpoints"}), validation=BODY), ("nan", "forward", 4, 1), "back"),
        (Script(parts=frozenset({"checkpoints"})), ("spike", "forward", 4, 1), "back"),
    ],
)
def test_a_job_goes_back_only_where_its_state_cannot_be_trusted(script, fault, result):
    assert check(script, [Event(*fault)]) == f"went {result}"
