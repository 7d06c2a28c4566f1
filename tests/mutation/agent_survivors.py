"""The stored mutants of impl/ that change simulated jobs and break no invariant. The reasons are model-labelled."""

from __future__ import annotations

_LOAD = "It only causes more requests, and no invariant limits their number."
_LOG = "It changes only the log, in a part that no invariant reads."
_RENEWAL = "It changes only the pause of 0.5 s between failed renewals, and they still go on."

REASONS: dict[str, str] = {
    "impl.etcd3.bell.WatchBell._start_watch plus-minus 2": _LOAD,
    "impl.etcd3.client.EtcdV3._is_watch_current constant 3": _LOAD,
    "impl.agent.exchange._with_down_time comparison 2": _LOG,
    "impl.agent.story.progress_logged plus-minus 1": _LOG,
    "impl.core.leases.LeaseKeeper._renew constant 8": "A gap: a lost lease is not noted, but the watch shows it, too.",
    "impl.core.leases.LeaseKeeper._renew branches 1": _RENEWAL,
    "impl.agent.address_check.find_wrong_address constant 2": "A gap: no invariant asks that the address is checked.",
    "impl.dynamic.client.StateClient._is_lost and-or 1": "A gap: its callers test the heartbeat's age themselves.",
    "impl.agent.admission.Admission._is_outside_of and-or 1": _LOAD,
    "impl.agent.exchange.RankExchange.is_mixed constant 1": "A gap: it matters in mixed rounds, which no job has.",
    "impl.agent.monitor.RoundMonitor.probe comparison 2": "A gap: heartbeats find the lost node instead, but later.",
    "impl.dynamic.kv.RoundStore.wait guard 1": "A gap: the one job that reaches it has no time limit that it breaks.",
}
