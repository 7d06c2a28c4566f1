"""What a campaign of real jobs tests, and how it plays one job."""

from __future__ import annotations

import traceback
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from rallypoint.model.errors import UnusableError
from rallypoint.npu.pool import pool_size
from rallypoint.testing.agent.choices import RandomChoices
from rallypoint.testing.agent.generator import JobGenerator
from rallypoint.testing.agent.real import RealCluster
from rallypoint.testing.agent.run import JobRun
from rallypoint.testing.cluster import Cluster, ClusterError, JobSpec, NodeSpec
from rallypoint.testing.results import Result, Violation
from rallypoint.testing.schedule import Schedule, Start

ATTEMPTS = 2
"""How often a job is tried that gives no verdict. A cluster of agents gives up on a machine that is too busy."""
STUCK = ("JobRecovers", "JobEnds")
"""A job that violates one of these is given up."""


class _PersistentRun(JobRun):
    """Goes on after a violation, so that one broken invariant does not hide the others."""

    def check(self, invariants: Iterable[str]) -> None:
        for name in invariants:
            with suppress(Violation):
                super().check([name])
        if "JobGrows" in self.violations:
            self.history.must_grow = False  # Otherwise each further step would wait for it again.
        for name in self.violations.keys() & STUCK:
            raise self.violations[name]


@dataclass(frozen=True)
class Target:
    """The fields are those of ``RealCluster`` and of ``JobGenerator``."""

    backend: str
    endpoint: str = ""
    device: str = ""
    environment: Mapping[str, str] | None = None
    policies: bool | None = None

    @property
    def workers_import_torch(self) -> bool:
        """Each such worker keeps a processor busy for seconds."""
        return bool(self.device)

    @property
    def checks_policies(self) -> bool:
        return self.backend.startswith("rallypoint") if self.policies is None else self.policies

    @property
    def npus(self) -> int:
        return pool_size(self.environment or {}) if self.device == "npu" else 0

    def first_jobs(self) -> list[Schedule]:
        """On NPUs, the first job uses all devices."""
        if not (nodes := min(JobGenerator.max_nodes, self.npus)):
            return []
        starts = (Start(f"N{index + 1}", NodeSpec(len(range(index, self.npus, nodes)))) for index in range(nodes))
        return [Schedule(JobSpec(self.backend, nodes, nodes), tuple(starts), False, self.checks_policies)]

    def _create_generator(self) -> type[JobGenerator]:
        target = self

        class Generator(JobGenerator):
            backend = target.backend
            real = True
            device = target.device
            policies = target.checks_policies
            max_nodes = min(JobGenerator.max_nodes, target.npus or JobGenerator.max_nodes)
            min_size = min(JobGenerator.min_size, max_nodes)
            max_workers = target.npus // max_nodes or JobGenerator.max_workers

            def create_cluster(self, job: JobSpec) -> Cluster:
                return RealCluster(job, (), target.endpoint, target.device, target.environment)

            def create_run(self) -> JobRun:
                return _PersistentRun(self.cluster, policies=self.checks_policies(), only=self.only)

        return Generator

    def play(self, job: Schedule | str) -> Result:
        """Play a schedule, or the job that is drawn from this seed. Raises UnusableError."""
        for _ in range(ATTEMPTS):
            try:
                return self._play_once(job)
            except UnusableError:
                raise
            except ClusterError as error:
                failure = str(error)
            except Exception:
                return Result(errors=[traceback.format_exc()])
        return Result(errors=[failure])

    def _play_once(self, job: Schedule | str) -> Result:
        generator = self._create_generator()
        if isinstance(job, str):
            drawn = generator(RandomChoices(job))
            with suppress(Violation):
                drawn.play()
            return drawn.run.result()
        given: JobGenerator = type("Job", (generator,), {"policies": job.policies, "only": job.only})(RandomChoices(0))
        with given.create_cluster(job.job) as given.cluster:
            run = given.create_run()
            run.play(job.steps)
        return run.result()
