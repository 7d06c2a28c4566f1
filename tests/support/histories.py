"""Writes the history files of made-up jobs, in the format of spec/agent/HISTORY_FORMAT.md."""

import json
from datetime import datetime, timezone

BEGAN = 1_700_000_000


class Agent:
    """All times are seconds since ``BEGAN``. The clock of its host is ahead by ``skew_s``."""

    def __init__(self, folder, host, at=0, *, skew_s=0, run_id="run"):
        (folder / "rallypoint-history").mkdir(parents=True, exist_ok=True)
        self.host, self.name = host, f"{len(list(folder.glob('*/*.jsonl')))}{folder.name}"
        self.path = folder / "rallypoint-history" / f"{self.name}.jsonl"
        self._started, self._skew_s, self._run_id = at, skew_s, run_id
        self.write(at, "start", format=1, pid=1000 + at)

    def write(self, at, event, **fields):
        time = datetime.fromtimestamp(BEGAN + at + self._skew_s, timezone.utc).isoformat(timespec="milliseconds")
        source = {"run_id": self._run_id, "host": self.host, "agent": self.name, "uptime_s": at - self._started}
        with self.path.open("a") as file:
            file.write(json.dumps({"time": time, "event": event, **fields, **source}) + "\n")


def write_round(agents, number, at, *, until=None, cause="", failed=None, survivors=(), job="job"):
    """Its workers train from 20 s after ``at``. The ``survivors`` have last trained 10 s before ``at``."""
    failures = [{"host": failed[0], "node": failed[0], "kind": failed[1]}] if failed else []
    members = [{"host": it.host, "node": it.host, "agent": it.name} for it in agents]
    common = {"job": job, "round_id": f"{job}{number}", "round": number, "nodes": len(agents), "restarts": 0}
    lost = {"total_s": 30, "noticing_s": 9, "regrouping_s": 1, "starting_s": 20, "silence_s": 0}
    for agent in survivors:
        agent.write(at - 10, "stall", round=number - 1, is_seen=True)
    for rank, agent in enumerate(agents):
        details = {"causes": [cause] * bool(cause), "failures": failures, "members": None if rank else members}
        agent.write(at, "round", rank=rank, **common, **details)
        agent.write(at + 20, "training", round=number, is_seen=True, lost=lost if agent in survivors else None)
        if until is not None:
            agent.write(until, "alive")


def write_end(agents, at, outcome="succeeded", job="job"):
    for agent in agents:
        agent.write(at, "end", job=job, outcome=outcome, summary=f"the job has {outcome}", is_member=True, failures=[])
        agent.write(at + 1, "exit", error=None)


def write_short_job(folders, skews_s=(0, 0, 0), cause="lost gpu2 (no heartbeat); gpu3 joined"):
    """Of its 1,000 s, the first start takes 30, and gpu2's loss takes 30. Until then, gpu3 is a standby."""
    one, two, three = (Agent(folders[n % len(folders)], f"gpu{n + 1}", skew_s=skews_s[n]) for n in range(3))
    write_round([one, two], 1, 10)
    write_round([one, three], 2, 500, cause=cause, failed=("gpu2", "lost"), survivors=[one])
    write_end([one, three], 1000)


def write_long_job(folder, hosts, rounds):
    """A round lasts for an hour or two, and ends with a failure."""
    agents, at = [Agent(folder, f"gpu-node-{number}.cluster.example") for number in range(hosts)], 10
    write_round(agents, 1, at)
    for number in range(2, rounds + 1):
        at, index = at + 2000 + 977 * (number**2 % 7), number**3 % 11 * 3 % hosts
        host, kind, survivors = agents[index].host, ("lost", "hung", "failed")[number % 3], list(agents)
        if kind == "lost":
            survivors.remove(agents[index])
            agents[index] = Agent(folder, host, at - 5)
        cause = f"lost {host} (no heartbeat)" if kind == "lost" else f"a worker {kind} on {host}: rank {8 * index}"
        write_round(agents, number, at, cause=cause, failed=(host, kind), survivors=survivors)
    write_end(agents, at + 3000)
