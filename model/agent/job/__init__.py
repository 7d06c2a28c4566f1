"""The job above any protocol. It has the size and the outcomes of its run, and its rules are in these modules."""

from rallypoint.model.core.run import FAILED, NODE_FAILED, SUCCEEDED, MembershipStatus, check_bounds

__all__ = ["FAILED", "NODE_FAILED", "SUCCEEDED", "MembershipStatus", "check_bounds"]
