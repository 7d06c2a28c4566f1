"""For each contract of the drivers, a mutant that it must kill. ``mutate.py`` explains their names."""

PLANTS = {
    "the_launcher_gets_our_agent_unless_the_program_has_chosen_one": (
        "impl.agent.elastic_agent._AgentSelector.__new__ branches 1"
    ),
    "hang_timeout_turns_on_the_recorders_that_the_user_has_left_alone": (
        "impl.agent.environment.recorder_variables guard 1"
    ),
    "only_scripts_and_modules_of_torchruns_python_get_spares": "impl.agent.environment.spare_commands guard 1",
    "a_difference_between_commands_is_named_without_secrets": "impl.agent.launch.describe_difference guard 1",
    "a_relaunch_may_differ_only_in_its_time": "impl.agent.launch.describe_launch branches 1",
    "only_a_later_step_of_the_same_slurm_job_succeeds_a_closed_run": "impl.agent.launch.successor_run_id guard 1",
    "the_launch_line_has_what_the_user_has_given": "impl.agent.launch_line.read_launch_line guard 1",
    "only_an_error_in_parsing_the_options_gets_the_advice_on_lists": (
        "impl.agent.output.explain_unparsable_conf branches 1"
    ),
    "the_log_follows_the_program_and_then_loglevel": "impl.agent.output.log_like_torchrun guard 1",
    "only_an_explained_error_of_torchrun_loses_its_traceback": "impl.agent.output.without_traceback guard 1",
    "a_replacement_leaves_no_trace": "impl.agent.patches.replaced guard 1",
    "pytorch_starts_a_worker_cold_only_without_a_spare": "impl.agent.patches.starting_from guard 1",
    "a_standby_learns_the_imports_of_the_first_rank_of_its_program": "impl.agent.preloading._learn guard 1",
    "a_missing_private_name_stops_only_the_jobs_that_need_it": (
        "impl.agent.private_names.PrivateName.find_owner branches 1"
    ),
    "the_first_unacknowledged_signal_is_raised_unless_it_is_put_off": "impl.agent.signals.Signals.follow branches 1",
    "a_handler_is_taken_over_when_the_workers_start_and_given_back": "impl.agent.signals.Signals.handle guard 1",
    "a_signal_is_lost_neither_at_the_end_nor_in_a_fork": "impl.agent.signals.Signals.handle guard 2",
    "a_swallowed_signal_is_raised_again_but_spares_the_clean_up": "impl.agent.signals.Signals.handle guard 3",
    "an_argument_is_described_by_its_value_and_not_by_its_process": "impl.agent.stable_repr.stable_repr guard 1",
    "a_plain_argument_is_described_as_earlier_releases_did": "impl.agent.stable_repr.stable_repr guard 2",
    "a_silent_store_delays_the_announcement_of_a_signal_but_not_the_workers": (
        "impl.job.announcer.Announcer.finish guard 1"
    ),
    "a_node_that_was_held_up_takes_no_value_of_another_round": "impl.job.exchange.RankExchange.is_mixed branches 2",
    "a_standby_fetches_each_list_of_imports_once": "impl.job.imports.SharedImports.fetch guard 1",
    "only_a_nodes_last_word_proves_its_end": "impl.job.liveness.LivenessWatcher.descriptor branches 1",
    "a_problem_is_raised_as_the_error_that_it_came_from": "impl.job.problems.Problems.from_error guard 1",
    "a_waiting_node_logs_each_change_and_reminds_at_growing_intervals": "impl.job.progress.progress_logged guard 1",
    "a_hint_of_a_death_never_counts_as_proof_or_replaces_it": "job.marks.may_overwrite comparison 1",
    "the_record_is_replaced_only_by_a_node_that_knows_its_latest_version": (
        "impl.job.record.JobStore.read_record branches 1"
    ),
    "what_a_member_has_stored_is_read_back_until_it_is_deleted": "job.fates.must_store_evidence comparison 1",
    "a_trace_has_each_new_event_and_never_ends_the_job": "impl.job.trace.open_trace_file guard 1",
    "an_error_keeps_its_symptom_whatever_its_handler_raises": "impl.workers.failures.read_symptom guard 3",
    "the_exceptions_of_a_traceback_are_found_last_first": "impl.workers.failures.status_from_traceback constant 1",
    "the_summary_shows_the_root_cause_whatever_its_error_file_holds": (
        "impl.workers.failures.with_root_cause branches 1"
    ),
    "only_the_last_lifetime_of_the_current_round_counts": "impl.workers.fencing.Guard.has_expired comparison 1",
    "the_processes_of_a_round_end_with_it_and_no_others": "impl.workers.guard.main guard 5",
    "a_mark_fits_the_limit_and_differs_from_the_agents_own": "impl.workers.guard.create_token branches 1",
    "a_hang_is_reported_after_its_limit_and_only_if_all_workers_are_seen": (
        "impl.workers.hangs.WorkerWatch.sample_when_due guard 2"
    ),
    "a_health_command_passes_only_with_zero_and_leaves_nothing": "impl.workers.health.check_health guard 1",
    "the_stacks_of_the_chosen_workers_are_read_even_if_they_are_stopped": (
        "impl.workers.hooks.WorkerHooks.read_stacks and-or 1"
    ),
    "a_worker_that_does_not_answer_is_asked_once_and_counts_as_silent": (
        "impl.workers.hooks._Connection._read_line branches 3"
    ),
    "the_agent_keeps_the_last_answer_however_the_lines_arrive": "impl.workers.hooks._Connection._read_line constant 3",
    "the_program_that_communicates_counts_or_else_the_latest": "workers.status.choose_programs and-or 1",
    "no_round_overwrites_the_logs_of_another": "impl.workers.log_folders.LogFolders.remember guard 1",
    "the_agent_adopts_orphans_while_any_round_runs": "impl.workers.orphans.stop_adopting constant 1",
    "the_next_round_waits_for_the_workers_that_the_gpu_lists": (
        "impl.workers.processes.WorkerProcesses.find_device_holders guard 1"
    ),
    "a_process_that_a_handler_starts_gets_no_signal_of_its_own": "workers.descendants.note_leftovers guard 1",
    "work_is_counted_for_the_process_and_the_thread_that_do_it": (
        "impl.workers.processes.WorkerProcesses.read_samples guard 1"
    ),
    "a_fork_runs_its_own_handler_and_never_an_inherited_one": (
        "impl.workers.processes.WorkerProcesses.send_signal guard 1"
    ),
    "every_exit_is_seen_with_its_code_and_left_for_pytorch": "impl.workers.processes.WorkerProcesses.wait constant 2",
    "without_a_hook_the_whole_group_gets_the_signal": "workers.descendants.describe_leftover not 1",
    "only_regular_files_that_are_open_for_writing_are_listed": "impl.workers.procfs.list_written_files guard 1",
    "a_process_is_described_truly_whatever_its_name": "impl.workers.procfs.read_usage constant 2",
    "a_changed_script_does_not_get_the_imports_of_the_old_one": "impl.workers.spares.Spares._begin_round guard 1",
    "a_spare_learns_the_installed_libraries_that_are_safe": "impl.workers.spares.Spares.learn guard 1",
    "a_spare_that_does_not_fit_is_ended_and_not_used": "impl.workers.spares.Spares.take guard 1",
    "an_exception_no_longer_counts_once_the_script_trains_in_its_block": "workers.status.make_status comparison 1",
    "the_exception_that_ends_a_script_counts_however_old_it_is": "workers.status.make_status comparison 2",
    "only_the_worker_itself_tells_of_its_exit_and_does_so_unasked": (
        "impl.workers.startup.rallypoint_hook.Hook._finish guard 1"
    ),
    "the_status_tells_what_the_worker_does": "impl.workers.startup.rallypoint_hook.Hook._has_graphs guard 1",
    "the_error_of_a_function_is_known_although_pytorch_catches_it": (
        "impl.workers.startup.rallypoint_hook.Hook._read_status and-or 3"
    ),
    "a_worker_tells_that_it_leaves_before_the_exit_handler_of_its_backend": (
        "impl.workers.startup.rallypoint_hook.Hook._read_status guard 1"
    ),
    "the_hook_leaves_no_trace_in_a_worker_or_its_children": (
        "impl.workers.startup.rallypoint_hook._follow_exec comparison 1"
    ),
    "the_last_status_tells_how_the_script_has_ended": "impl.workers.startup.rallypoint_hook._follow_exec guard 1",
    "a_worker_behaves_like_a_cold_one_and_starts_cold_in_any_doubt": (
        "impl.workers.startup.rallypoint_spare.Preload.enter_round guard 2"
    ),
    "a_worker_runs_the_code_that_is_on_disk": "impl.workers.startup.rallypoint_spare.Preload.enter_round guard 3",
    "a_worker_warns_once_if_it_sets_a_variable_that_an_import_has_read": (
        "impl.workers.startup.rallypoint_spare.Preload.warn_of_late_variables guard 1"
    ),
    "a_stop_logs_the_stacks_and_whom_it_waits_for": "workers.outcome.choose_stacks branches 1",
    "the_next_workers_wait_for_npus_only_after_a_failure": "workers.outcome.have_exited_cleanly comparison 1",
    "a_failed_worker_is_logged_once_and_reported_unless_the_guard_has_struck": (
        "workers.outcome.sum_up_evidence guard 1"
    ),
    "new_workers_wait_for_held_devices_and_for_npus_after_a_failure": "workers.devices.why_devices_are_busy guard 2",
    "a_worker_is_named_only_on_proof": "workers.failures.classify_failure guard 4",
    "the_evidence_calls_a_worker_idle_only_if_it_stands_still": "workers.failures.describe_progress branches 1",
    "a_failed_worker_has_waited_if_it_stood_in_its_last_collective": "workers.failures.has_waited_to_the_end not 1",
    "a_handled_exception_is_a_failure_only_if_training_cannot_go_on": "workers.failures.is_failing and-or 2",
    "the_log_says_whether_hangs_are_watched": "workers.hangs.describe_coverage guard 3",
    "a_node_tells_the_others_of_its_work_in_time_and_seldom": "workers.hangs.observe guard 3",
    "devices_that_work_unseen_have_no_limit_while_every_worker_moves": "workers.hangs.observe guard 2",
    "a_hang_has_the_limit_that_the_manual_states": "workers.hangs.take_counters guard 1",
    "each_refused_module_is_told_of_once": "workers.imports.describe_refusals guard 1",
    "a_full_list_of_imports_takes_no_further_module": "workers.imports.extend_imports guard 1",
    "an_exit_is_a_failure_unless_it_was_clean_or_asked_for": "workers.outcome.have_failed comparison 1",
    "a_signal_of_the_guard_or_for_the_agent_is_no_failure_of_a_worker": "workers.outcome.was_killed not 1",
    "a_living_worker_that_saves_or_a_binary_file_is_a_save": "workers.saves.may_be_checkpoint not 1",
    "a_completed_collective_is_progress_and_silence_is_no_wait": "workers.status.find_posture guard 2",
    "work_counts_above_its_rate_unless_it_is_only_a_wait_that_spins": "workers.status.follow not 1",
    "workers_get_the_signal_of_their_agent_or_else_a_handled_one_of_a_peer": "workers.stopping.plan_stop branches 1",
    "only_a_fork_that_catches_the_relay_is_shielded": "workers.descendants.signal_group not 1",
    "only_a_child_that_is_started_after_the_signal_counts_as_signalled": "workers.descendants.note_leftovers and-or 1",
    "a_leftover_is_ended_by_the_relay_unless_it_loads_data": "workers.descendants.terminate_leftover not 1",
    "a_second_ctrl_c_kills_once_the_log_has_offered_it": "workers.stopping.step_stop guard 1",
    "a_worker_that_cleans_up_gets_its_signal_after_nine_tenths": "workers.stopping.step_stop guard 3",
    "a_leftover_gets_sigterm_when_the_manual_says": "workers.stopping.step_stop guard 7",
    "a_spare_ends_with_its_agent_and_never_runs_the_script": (
        "impl.workers.startup.rallypoint_spare._wait_for_round guard 1"
    ),
}
