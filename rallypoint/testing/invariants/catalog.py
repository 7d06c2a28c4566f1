"""Lists the invariants that rallypoint keeps beyond those of every rendezvous."""

from rallypoint.testing.invariants.definition import Promises
from rallypoint.testing.invariants.promises.differing_nodes import NODE_POLICIES
from rallypoint.testing.invariants.promises.documented_timeouts import TIMEOUTS
from rallypoint.testing.invariants.promises.endings import ENDINGS
from rallypoint.testing.invariants.promises.protocol import REQUESTS
from rallypoint.testing.invariants.promises.recovery import TIMING
from rallypoint.testing.invariants.promises.reports import REPORTS
from rallypoint.testing.invariants.promises.restarts import RESTART_POLICIES
from rallypoint.testing.invariants.promises.rounds import ROUNDS
from rallypoint.testing.invariants.promises.single_events import REACTIONS
from rallypoint.testing.invariants.regressions.costs import COST_POLICIES
from rallypoint.testing.invariants.regressions.log_wording import LOG_POLICIES
from rallypoint.testing.invariants.regressions.speed import SPEED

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
