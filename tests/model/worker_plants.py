"""The bugs that the contracts of one node's workers must find."""

from contract import Plant, after, instead

from rallypoint.model.workers import devices, failures, hangs, imports, saves, status, stopping
from rallypoint.model.workers.stopping import (
    KillAll,
    Stop,
)

PLANTS = (
    Plant(
        stopping,
        "step_stop",
        "it signals twice",
        after(lambda step: step._replace(actions=2 * step.actions)),
        "a_worker_gets_one_signal_and_those_that_are_forwarded",
    ),
    Plant(
        stopping,
        "_choose_leftovers",
        "it spares all",
        instead(lambda state, *_: (state, frozenset())),
        "idle_forks_end_after_three_seconds_and_other_programs_after_them",
    ),
    Plant(
        failures, "killing_signal", "it knows no shell", instead(lambda code: max(0, -code)), "a_shell_hides_no_signal"
    ),
    Plant(
        saves,
        "may_be_checkpoint",
        "a log counts",
        instead(lambda file: file.age_s < 30),
        "only_a_recent_file_that_is_no_log_is_a_save",
    ),
    Plant(
        imports,
        "extend_imports",
        "it sorts",
        after(lambda entries: dict(sorted(entries.items()))),
        "a_list_of_imports_keeps_its_order_and_drops_the_rest",
    ),
    Plant(
        status,
        "find_posture",
        "it overlooks graphs",
        lambda right: lambda last: right(last._replace(has_graphs=False)),
        "a_worker_is_idle_only_if_nothing_can_be_pending",
    ),
    Plant(
        hangs,
        "take_counters",
        "it ignores them",
        instead(lambda watch, *_: watch),
        "another_nodes_work_postpones_a_hang_at_few_requests",
    ),
    Plant(
        stopping,
        "plan_stop",
        "it always stops",
        after(lambda stop: stop or Stop(15, 30)),
        "only_a_final_success_leaves_processes_alone",
    ),
    Plant(stopping, "heeds_leftovers", "always", after(lambda _: True), "one_busy_worker_protects_all_descendants"),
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
        after(lambda step: step._replace(actions=(KillAll(),))),
        "nobody_is_killed_early_unless_the_log_has_offered_it",
    ),
    Plant(
        stopping,
        "is_cleaning_up",
        "any exception counts",
        instead(lambda worker, stop: bool(worker.status.errors)),
        "a_worker_that_may_be_training_gets_its_signal_at_once",
    ),
    Plant(
        stopping,
        "_choose_leftovers",
        "it spares none",
        instead(lambda state, *_: (state, frozenset({7}))),
        "a_leftover_that_works_gets_its_time",
    ),
    Plant(status, "_has_worked", "nobody is busy", instead(lambda *_: False), "a_hang_is_noticed_at_its_limit"),
    Plant(
        hangs,
        "count_time",
        "all time counts",
        instead(lambda seconds, timeout: seconds),
        "a_suspension_counts_for_little",
    ),
    Plant(
        devices,
        "why_devices_are_busy",
        "it waits for CPUs",
        after(lambda why: why or "busy"),
        "the_wait_for_devices_ends_and_spares_cpus",
    ),
)
