"""Bugs that break the contracts of ``model/job``."""

from __future__ import annotations

from contract import Plant, after, instead

from rallypoint.model.job import codec, identity, node, planning, ranks
from rallypoint.model.job import record as records
from rallypoint.model.job.rules import Rules

_ALWAYS, _NEVER = instead(lambda *_, **__: True), instead(lambda *_, **__: False)
_STREAK, _TEXT, _IDLE = (
    "only_repeated_failures_make_a_streak",
    "records_survive_their_text",
    "only_the_same_job_may_exit_idle",
)
_START, _NEXT = "a_round_starts_only_when_the_last_is_over", "the_next_round_waits_for_whom_it_expects"
_ALONE = "without_the_record_a_node_counts_for_itself"
PLANTS = (
    Plant(node, "can_restart_wait", "never", _NEVER, "only_newcomers_can_wait"),
    Plant(records, "failed_fatally", "goes on", instead(lambda record, *_: record), "a_fatal_exit_ends_the_job"),
    Plant(
        node, "succeeds_without_store", "always", _ALWAYS, "a_finished_node_needs_no_store_unless_it_knows_of_a_failure"
    ),
    Plant(
        ranks,
        "choose_nodes",
        "takes the first",
        instead(lambda offers, count, *_: offers[:count]),
        "members_get_their_places_before_newcomers",
    ),
    Plant(planning, "find_unit_conflict", "finds none", instead(lambda offers: None), "all_nodes_need_one_unit"),
    Plant(planning, "may_regroup_again", "always", _ALWAYS, "a_member_regroups_again_only_in_its_own_running_round"),
    Plant(planning, "counts_on_next_round", "always", _ALWAYS, "without_a_restart_the_job_counts_on_enough_nodes"),
    Plant(identity, "find_differing_words", "never", _NEVER, "only_the_launch_time_is_no_difference"),
    Plant(identity, "runs_other_command", "never", _NEVER, "a_newcomer_runs_the_program_of_its_role"),
    Plant(
        ranks,
        "assign_ranks",
        "knows no roles",
        after(lambda given: [it._replace(first_role_rank=it.first_rank) for it in given]),
        "worker_ranks_are_dense",
    ),
    Plant(
        ranks,
        "order_nodes",
        "ignores requests",
        instead(lambda offers, last: offers),
        "a_requested_rank_comes_before_the_last_one",
    ),
    Plant(ranks, "natural_key", "sorts as text", instead(lambda name: name), "numbers_in_names_sort_as_numbers"),
    Plant(
        ranks,
        "find_rank_conflict",
        "finds none",
        instead(lambda offers: None),
        "a_rank_that_is_requested_twice_is_a_conflict",
    ),
    Plant(
        records,
        "roll_call",
        "misses nobody",
        after(lambda call: call._replace(missing=())),
        "the_roll_call_accounts_for_every_member",
    ),
    Plant(records, "suspected", "forgets the streak", after(lambda it: it._replace(streak=0)), _STREAK),
    Plant(records, "interrupted", "costs a restart", after(lambda it: it._replace(restarts=it.restarts + 1)), _STREAK),
    Plant(records, "has_ended_since", "never", _NEVER, "only_the_end_of_the_same_job_is_final"),
    Plant(identity, "has_gone_on", "never", _NEVER, "only_what_members_write_shows_that_a_job_lives"),
    Plant(codec, "encode", "drops the later fields", lambda right: lambda value: right(value[:12]), _TEXT),
    Plant(codec, "decode", "returns a list", after(list), _TEXT),
    Plant(identity, "merge_launches", "keeps the first", instead(lambda launches: launches[:1]), _IDLE),
    Plant(identity, "why_another_job", "sees no reason", instead(lambda *_, **__: ""), _IDLE),
    Plant(identity, "is_later_slurm_launch", "never", _NEVER, "another_slurm_step_is_another_job"),
    Plant(
        identity,
        "has_finished_and_left",
        "while it lives",
        lambda right: lambda label, call, living: right(label, call, ()),
        "a_host_is_free_once_its_node_has_finished_and_left",
    ),
    Plant(
        planning,
        "plan_round",
        "calls no roll",
        lambda right: lambda rules, record, call, *more: right(rules, record, None, *more),
        _START,
    ),
    Plant(planning, "is_attended", "never", _NEVER, _START),
    Plant(planning, "is_everyone_here", "always", _ALWAYS, _NEXT),
    Plant(planning, "is_place_reserved", "always", _ALWAYS, _NEXT),
    Plant(planning, "is_undecided", "never", _NEVER, _NEXT),
    Plant(Rules, "has_succeeded", "at any time", _ALWAYS, "success_needs_every_member"),
    Plant(
        node,
        "decide",
        "restarts for free",
        after(lambda it: it._replace(record=it.record._replace(restarts=0))),
        "only_a_worker_failure_costs_a_restart",
    ),
    Plant(
        node,
        "decide_in_mixed_round",
        "restarts for ever",
        lambda right: lambda workers, left, is_told: right(workers, 1, is_told),
        _ALONE,
    ),
    Plant(node, "gives_up_without_store", "never", _NEVER, _ALONE),
    Plant(
        Rules,
        "reserve_places",
        "admits anybody",
        after(lambda it: it._replace(admitted=None)),
        "members_keep_their_places",
    ),
    Plant(
        Rules,
        "store_host_leaves",
        "tells nobody",
        instead(lambda rules, record: record),
        "a_node_that_must_go_fails_only_a_job_that_needs_it",
    ),
)
