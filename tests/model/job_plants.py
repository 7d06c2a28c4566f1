"""Bugs that show that the contracts of ``model/agent/job`` can fail."""

from plants import Plant, after, instead

from rallypoint.model.agent.job import node, planning, ranks
from rallypoint.model.agent.job.rules import Rules

PLANTS = (
    Plant(
        ranks,
        "assign_ranks",
        "knows no roles",
        after(lambda given: [it._replace(first_role_rank=it.first_rank) for it in given]),
        "worker_ranks_are_dense",
    ),
    Plant(
        planning,
        "plan_round",
        "calls no roll",
        lambda right: lambda rules, record, call, *more: right(rules, record, None, *more),
        "a_round_starts_only_when_the_last_is_over",
    ),
    Plant(Rules, "has_succeeded", "at any time", instead(lambda *_, **__: True), "success_needs_every_member"),
    Plant(
        node,
        "decide",
        "restarts for free",
        after(lambda it: it._replace(record=it.record._replace(restarts=0))),
        "only_a_worker_failure_costs_a_restart",
        is_for_crosshair=False,
    ),
)
