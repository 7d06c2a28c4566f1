"""Fairness for the job's liveness check: which steps must happen eventually. Faults and timeouts need never happen."""

from __future__ import annotations

from collections.abc import Iterator

from rallypoint.model import relation
from rallypoint.model.agent.job.state import State
from rallypoint.model.agent.job.system import Config
from rallypoint.model.relation import Step

NODE_ACTIONS = {
    "Join", "StartWorkers", "Resume", "Refused", "Withdraw", "RegroupAgain", "LearnOfEnd", "Decide", "StopWorkers",
    "ReplaceGuard", "GuardKillsWorkers", "KernelCleansUp", "StopHosting",
    "FollowJob", "HearOfEnd", "CloseRun", "ReadOutcome", "ChoosePort",
}  # fmt: skip
"""What a node does by itself. The steps of each node form one fairness class, whose number is its slot."""

WORKER_ENDS = {"WorkersSucceed", "WorkersFailWithPeer"}
"""With ``runs_to_end``, these form another class for each node, whose numbers follow the slots."""

COORDINATOR, WRITE, EXPIRY, TAKEOVER, SAVE_LIMIT = -1, -2, -3, -4, -5
OTHER_CLASSES = {
    **dict.fromkeys(("Meet", "ReadRecord", "Publish", "AbandonPlan", "ReleasePort"), COORDINATOR),
    "Plan": WRITE,
    "Conflict": WRITE,
    "Expire": EXPIRY,
    "LearnOfStop": TAKEOVER,
    "ReachSaveLimit": SAVE_LIMIT,
}


def steps(config: Config, state: State, ttls: bool) -> Iterator[tuple[int | None, Step]]:
    """Yield every step with its fairness class, or with None if it need never happen."""
    for step in relation.steps(config, state):
        if config.runs_to_end and step.action in WORKER_ENDS and step.slot is not None:
            yield config.workers + step.slot, step
        else:
            yield step.slot if step.action in NODE_ACTIONS else OTHER_CLASSES.get(step.action), step
