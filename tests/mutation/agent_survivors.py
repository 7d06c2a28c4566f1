"""The stored mutants of impl/ that change simulated jobs and break no invariant. The reasons are model-labelled."""

from __future__ import annotations

_BACK_OFF = "It changes only the pause, or the read, between two attempts to write the shared state."
_FEW_REQUESTS = "It causes a few requests more or fewer, within the budgets."

REASONS: dict[str, str] = {
    "impl.dynamic.client.StateClient._write guard 2": _BACK_OFF,
    "impl.dynamic.client.StateClient._write and-or 2": _BACK_OFF,
    "impl.dynamic.client.StateClient._write constant 1": _BACK_OFF,
    "impl.dynamic.client.StateClient._write plus-minus 2": _BACK_OFF,
    "impl.etcd3.rendezvous.Etcd3Rendezvous._attempt_join comparison 4": _FEW_REQUESTS,
    "impl.agent.ports.PortKeeper._find_ports_in_use and-or 1": _FEW_REQUESTS,
    "impl.dynamic.leader.LeaderClient._tick_if_due guard 6": _FEW_REQUESTS,
    "impl.core.leases.LeaseKeeper.hold constant 1": "The first renewal comes after a quarter of the TTL, not a third.",
    "impl.agent.monitor.RoundMonitor._act constant 1": "A bell is ignored one false alarm earlier.",
    "impl.core.driver.ProtocolDriver.run comparison 2": "A deadline is noticed one clock reading later.",
    "impl.etcd3.rendezvous.Etcd3Rendezvous.bootstrap constant 1": "Rank 1 records the members in place of rank 0.",
    "impl.agent.monitor.RoundMonitor.time_to_next_step plus-minus 1": "A gap: a restart takes up to 0.1 s longer.",
    "impl.agent.signals._is_raised_already comparison 2": "A gap: only one job has a signal that is repeated.",
    "impl.core.rendezvous.Rendezvous._join_or_wait_as_standby guard 1": (
        "A gap: only one job has a standby that outlasts join_timeout."
    ),
    "impl.core.rendezvous.Rendezvous.close_run branches 1": "A gap: no job has a member that fails to close the run.",
    "impl.core.rendezvous.Rendezvous._deadline_after plus-minus 1": "A gap: requests on a slow etcd end too early.",
    "impl.core.driver.ProtocolDriver.renew comparison 2": (
        "A gap: the watchdog never fires, which matters only in the rare jobs with an agent blocked for minutes."
    ),
    "impl.core.outage.retry_during_outage constant 3": "A gap: LogIsShort allows repeated lines during an outage.",
    "impl.agent.story.describe_end comparison 5": "A gap: no invariant reads why a job has failed for lost nodes.",
    "impl.agent.exchange._with_down_time plus-minus 2": "A gap: a silent node's down time may be off by 5 s.",
    "impl.etcd3.kv.KeyValue3._write_operation comparison 2": "A gap: no invariant asks that keys in etcd expire.",
    "impl.dynamic.batch.Batcher._is_pending comparison 1": "A gap: large jobs have no budget for time or requests.",
    "impl.dynamic.client.StateClient._may_be_dead comparison 2": (
        "A gap: a new node does not wait to see whether old heartbeats go on, and no invariant limits the retries."
    ),
    "impl.dynamic.rendezvous.DynamicRendezvous.close guard 1": (
        "A gap: the host of the store does not linger for the others, which matters only to a node that is late."
    ),
}
