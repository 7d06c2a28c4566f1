"""Bugs that each break one promise of the manual."""

NODE, AGENT = "model/agent/job/node.py", "impl/agent/elastic_agent.py"
STOP_TIME = "model/agent/job/machine/state.py", "renewed_at + self.limits.outage_s"
LEASE = "impl/etcd3/client.py", "math.ceil(ttl)"
BUGS = {
    "LeavingCostsNoRestart": ("model/agent/job/assignments.py", " and member.ticket not in last.fates.left]", "]"),
    "FailureCountsOnce": (NODE, "record.restarts + 1", "record.restarts + 2"),
    "HangUsesARestart": (NODE, "record.restarts + 1", "record.restarts"),
    "NoRoundIsWasted": ("model/agent/job/planning.py", "round=last.round + 1", "round=last.round + 2"),
    "RanksFollowNodes": (AGENT, "ranks.first_rank + index", "ranks.world_size - 1 - ranks.first_rank - index"),
    "HeartbeatIsAwaited": (*LEASE, "4 if ttl == 10 else math.ceil(ttl)"),
    "SilentMemberIsDropped": (*LEASE, "3 * math.ceil(ttl)"),
    "GracePeriodIsKept": ("model/agent/job/limits.py", "GRACE_S = 60.0", "GRACE_S = 40.0"),
    "OutageIsRiddenOut": (*STOP_TIME, "renewed_at + 0.3 * self.limits.outage_s"),
    "OutageStopsWorkers": (*STOP_TIME, "renewed_at + 3 * self.limits.outage_s"),
    "HangIsAwaited": (
        "model/agent/workers/hangs.py",
        "activity_at > watch.timeout_s",
        "activity_at > watch.timeout_s / 2",
    ),
    "FatalExitFailsTheJob": (AGENT, "self._handler.options.fatal_exit_codes", "()"),
    "HealthIsChecked": (AGENT, "check_health(options.health_command, options.health_timeout)", "pass"),
    "MisfitStaysOut": ("model/agent/job/machine/arriving.py", "if not phase.record.job_id:", "if True:"),
    "NewcomerAwaitsSave": ("model/agent/workers/saves.py", " or find_checkpoints(watch, Limits.abandoned_file_s)", ""),
    "StopCutsNothingShort": ("model/agent/workers/stopping.py", "if now >= deadline:", "if now >= state.began_at + 1:"),
    "NoSignalIsRepeated": ("model/agent/workers/stopping.py", " - state.signalled:", ":"),
    "HostEndsTheJob": ("model/agent/job/machine/leaving.py", "case Done() if not phase.at_once:", "case Done():"),
    "HistoryIsTrue": ("model/agent/job/progress.py", "pace = STANDSTILL if", "pace = ADVANCING if"),
    "StoreFollowsModel": ("impl/etcd/client.py", '{"value": value, "prevValue": prev,', '{"value": value,'),
}
"""For each invariant that has no forged history, a file of the product, a text in it, and what replaces that text."""
