"""Bugs that show that the contracts of a stop can fail."""

from plants import Plant, after

from rallypoint.model.agent.workers import stopping

PLANTS = (
    Plant(
        stopping,
        "step_stop",
        "it oversleeps",
        after(lambda step: step._replace(wake_at=99)),
        "every_stop_ends_within_its_timeout",
    ),
    Plant(
        stopping,
        "step_stop",
        "it kills at once",
        after(lambda step: step._replace(actions=(stopping.KillAll(),))),
        "nobody_is_killed_early_unless_the_log_has_offered_it",
    ),
)
