"""Lists the invariants that rallypoint keeps beyond those of every rendezvous."""

from rallypoint.testing.agent.invariants.promises.differing_nodes import NODE_POLICIES
from rallypoint.testing.agent.invariants.promises.documented_timeouts import TIMEOUTS
from rallypoint.testing.agent.invariants.promises.endings import ENDINGS
from rallypoint.testing.agent.invariants.promises.protocol import REQUESTS
from rallypoint.testing.agent.invariants.promises.recovery import TIMING
from rallypoint.testing.agent.invariants.promises.reports import REPORTS
from rallypoint.testing.agent.invariants.promises.restarts import RESTART_POLICIES
from rallypoint.testing.agent.invariants.promises.rounds import ROUNDS
from rallypoint.testing.agent.invariants.promises.single_events import REACTIONS
from rallypoint.testing.agent.invariants.regressions.costs import COST_POLICIES
from rallypoint.testing.agent.invariants.regressions.log_wording import LOG_POLICIES
from rallypoint.testing.agent.invariants.regressions.speed import SPEED
from rallypoint.testing.invariants.definition import Promises

PROMISES_BY_TOPIC = {
    "Rounds": ROUNDS,
    "Endings": ENDINGS,
    "Recovery": TIMING,
    "Single events": REACTIONS,
    "Restarts": RESTART_POLICIES,
    "Time limits": TIMEOUTS,
    "Nodes that differ": NODE_POLICIES,
    "The protocol": REQUESTS,
    "Reports": REPORTS,
}
REGRESSION_CHECKS_BY_TOPIC = {"Speed": SPEED, "Costs": COST_POLICIES, "The log": LOG_POLICIES}
POLICIES_BY_TOPIC = PROMISES_BY_TOPIC | REGRESSION_CHECKS_BY_TOPIC
POLICIES = Promises(item for table in POLICIES_BY_TOPIC.values() for item in table.items())
"""The promises come first, so that a step that violates both kinds is reported as a broken promise."""
