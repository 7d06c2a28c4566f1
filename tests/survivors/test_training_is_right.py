"""At one world size, a job with faults ends with the weights and the saved results of plain DDP without faults.

Only a script with a mistake may fail instead, with an error that names the cause.
With ``--device cuda`` or ``--device npu``, the first test trains on this machine's devices.
"""

import os
import re
import tempfile
from pathlib import Path

import composed_training as parts
import pytest
import torch
import torch._dynamo  # Each fork would import it for its optimizer.
from composed_training import Event, Script, Training
from forked_workers import ForkedJob
from hypothesis import assume, event, given, settings
from hypothesis import strategies as st
from samples import sized
from training_devices import CPUS, find_devices

import rallypoint.impl.rounds.member  # noqa: F401  Each fork would import it, too.
from rallypoint.live.processes.network import isolated

pytestmark = pytest.mark.ci
BODY = "in the loop's body"


@st.composite
def scripts(draw):
    choices = parts.OPTIMIZERS, parts.SCHEDULERS, parts.PRECISIONS, parts.LOADERS, parts.VALIDATIONS
    script = Script(*(draw(st.sampled_from(list(each))) for each in choices))
    chosen = frozenset(part for part in parts.PARTS if draw(st.booleans()))
    mistake = draw(st.just("") | st.sampled_from(list(parts.MISTAKES)))
    # A checkpoint lacks what a mistake leaves out of the state, and PyTorch rounds NAdam's state when it loads one.
    if mistake or script.optimizer == "nadam":
        chosen -= {"checkpoints"}
    return script._replace(parts=chosen, mistake=mistake)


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
def check(script, events, devices=CPUS):
    """Check the promise, and return how the job has kept it."""
    expected = run_job(lambda: Training(script, (), devices).run_plainly(), script.size)
    assert expected, Path("log").read_text()
    results = run_job(lambda: Training(script, events, devices).run_in_rounds(), script.size)
    log = Path("log").read_text()
    if results is None:
        assert script.mistake, log
        assert re.search(f"Error: .*{parts.MISTAKES[script.mistake]}", log), log
        return "failed"
    tolerance = 1e-7 if script.size > 2 else 0
    torch.testing.assert_close(results, expected, rtol=0, atol=tolerance, msg=lambda problem: f"{problem}\n{log}")
    steps = [line.split()[1] for line in set(Path("steps").read_text().splitlines())]
    if len(steps) > len(set(steps)):
        assert may_lose_steps(script, events, devices), log
        return "went back"
    return "went on" if any(Path().glob("event-*")) else "had no event"


def may_lose_steps(script, events, devices):
    """Going back to the checkpoint is always safe, so without this the promise would hold for doing nothing else."""
    loses_all = len(events) > 1 or any(each.action in ("restart", "nan", "spike") for each in events)
    loses_all |= devices.kind == "npu" and any(each.action in ("kill", "raise") for each in events)
    return script.mistake or script.validation != "in after_step" or loses_all


@pytest.fixture(scope="module")
def devices(request):
    found = find_devices(request.config.option.device)
    for item in request.session.items if found != CPUS else ():
        if item.path == request.path and "devices" in item.fixturenames:
            item.user_properties.append(("devices", f"the property of keep_workers ran on {found}"))
    return found


@settings(max_examples=sized(ci=30, slow=500))
@given(scripts(), st.lists(EVENTS, min_size=1, max_size=2))
def test_the_training_is_right_or_the_job_says_that_it_is_not(devices, script, events):
    assume(devices.can_run(script))
    event(f"the job {check(script, events, devices)}")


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
        (Script(validation=BODY), ("kill", "validation", 9, 1), "back"),
        (Script(validation="between loops"), ("kill", "save", 9, 0), "back"),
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


@pytest.mark.parametrize(("victim", "result"), [(0, "went back"), (1, "went on")], ids=["source", "receiver"])
def test_a_second_fault_during_the_copy(victim, result):
    assert check(Script(), [Event("kill", "backward", 4, 1), Event("kill", "copy", 0, victim)]) == result
