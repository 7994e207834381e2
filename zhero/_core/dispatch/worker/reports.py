"""The messages in which this worker reports starts, progress and results to the primaries on other nodes."""

from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import ReturnJobs, RunsFinished, RunsStarted
from zhero._model.schema.values import ProgressReport, RunReport

from ...effects.buffer import EffectBuffer
from ...membership.member_list import MemberList
from .assignments import Assignment, Assignments
from .capacity import Capacity


class ReportSender:
    """Collects the reports of one loop iteration, and combines them into one message of each kind for each shard."""

    def __init__(
        self, member_list: MemberList, assignments: Assignments, capacity: Capacity, effects: EffectBuffer
    ) -> None:
        self._member_list = member_list
        self._assignments = assignments
        self._capacity = capacity
        self._effects = effects
        self._pending_work = effects.pending_work
        self._results: dict[tuple[ShardId, str], list[RunReport]] = {}  # by shard and slot pool
        self._started: dict[ShardId, list[JobId]] = {}
        self._progress: dict[ShardId, dict[JobId, ProgressReport]] = {}
        self._repeated_starts: dict[JobId, None] = {}  # jobs whose primary may not know that they are running

    @property
    def has_unsent(self) -> bool:
        return any((self._results, self._started, self._progress, self._repeated_starts))

    def add_start(self, shard_id: ShardId, job: JobId) -> None:
        self._started.setdefault(shard_id, []).append(job)
        self._pending_work.assignments = True

    def add_progress(self, shard_id: ShardId, job: JobId, progress: ProgressReport) -> None:
        self._progress.setdefault(shard_id, {})[job] = progress
        self._pending_work.assignments = True

    def add_results(self, shard_id: ShardId, pool: str, reports: list[RunReport]) -> None:
        self._results.setdefault((shard_id, pool), []).extend(reports)
        self._pending_work.assignments = True

    def repeat_result(self, assignment: Assignment) -> None:
        """Queue the unacknowledged result of a job for sending to its primary."""
        if assignment.shard_id is not None and assignment.report is not None:
            self._results.setdefault((assignment.shard_id, assignment.run.pool), []).append(assignment.report)

    def repeat_start(self, job: JobId) -> None:
        """Schedule a new start report for a job, with the time that it has run."""
        self._repeated_starts[job] = None
        self._pending_work.cluster = True

    def repeat_starts(self, shard_id: ShardId) -> None:
        """Schedule new start reports for the jobs of a shard. Its log records only that they are assigned."""
        self._repeated_starts.update(
            (job, None) for job, item in self._assignments.in_flight.items() if item.shard_id == shard_id
        )
        self._pending_work.cluster = True

    def send(self) -> None:
        """Send the starts and the progress, and then the results."""
        if self._started or self._progress:
            self._send_started()
        reports, self._results = self._results, {}
        for (shard_id, pool), finished in reports.items():
            size = 100 + 30 * len(finished) + sum([len(report.outcome.result) for report in finished])
            window = self._capacity.flows[pool].next_window(shard_id.primary, accepts_jobs=self._capacity.accepts_jobs)
            self._effects.send_reliable(shard_id.primary, RunsFinished(shard_id, finished, window, pool), size)

    def _send_started(self) -> None:
        for shard_id, jobs in self._started.items():
            self._effects.send_reliable(shard_id.primary, RunsStarted(shard_id, jobs))
        for shard_id, progress in self._progress.items():
            size = 100 + sum([update.max_bytes for update in progress.values()])
            self._effects.send_reliable(
                shard_id.primary, RunsStarted(shard_id, list(progress), list(progress.values())), size
            )
        self._started, self._progress = {}, {}

    def send_repeated_starts(self, now_ms: int) -> list[RunsStarted]:
        """Send the scheduled start reports to the primaries. Return those whose primary is this node."""
        jobs, self._repeated_starts = self._repeated_starts, {}
        running = [item for item in map(self._assignments.in_flight.get, jobs) if item is not None]
        reports: dict[ShardId, RunsStarted] = {}
        for item in sorted(running, key=lambda item: item.progress is None):  # The jobs with a progress come first.
            if item.shard_id is not None and item.started_at_ms is not None:
                report = reports.setdefault(item.shard_id, RunsStarted(item.shard_id, []))
                report.jobs.append(item.run.job)
                report.elapsed_ms.append(now_ms - item.started_at_ms)
                report.progress += [] if item.progress is None else [item.progress]
        local: list[RunsStarted] = []
        for shard_id, report in reports.items():
            primary = self._member_list.get(shard_id.primary)
            if primary is self._member_list.local:
                local.append(report)
            elif primary is not None:
                size = 60 + 30 * len(report.jobs) + sum([update.max_bytes for update in report.progress])
                self._effects.send_reliable(shard_id.primary, report, size)
        return local

    def return_jobs(
        self, primary: Incarnation, shard_id: ShardId, jobs: list[JobId], pool: str = "", check_index: int | None = None
    ) -> None:
        """Send unstarted jobs back to their primary at once."""
        flow = self._capacity.flow_of(pool)
        window = flow.next_window(primary, accepts_jobs=self._capacity.accepts_jobs)
        self._effects.send_reliable(primary, ReturnJobs(shard_id, jobs, window, flow.pool.name, check_index))

    def drop_results(self, shard_id: ShardId) -> None:
        for pool in self._capacity.flows:
            self._results.pop((shard_id, pool), None)

    def drop_shard(self, shard_id: ShardId) -> None:
        """Discard the unsent reports for a shard that has moved."""
        self._started.pop(shard_id, None)
        self._progress.pop(shard_id, None)
        self.drop_results(shard_id)

    def drop_all(self) -> None:
        self._results.clear()
        self._started.clear()
        self._progress.clear()
