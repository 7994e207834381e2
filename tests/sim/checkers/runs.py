"""Checks that each starting job is allowed to run, is not early, and is not a duplicate (guarantees P2 and P3).

- A job never runs if it was not enqueued, was refused, or was confirmed as cancelled.
- A job runs with the task and arguments that were enqueued.
- A job does not run before its due time. A small error is allowed, because the clocks of the nodes drift.
- A job starts again only if it is retried, if it postponed itself by raising `Snooze`, or after a fault. The fault must
  be recent and must have affected the job's worker or one of its primaries.
- Without such a fault, the fencing token (epoch, attempt) increases with each run of a job. No fault allows two runs
  to have the same token.
- An at-most-once job may run again in only three cases: a disk lost data, a primary restarted from its journal without
  reaching its peers, or an operator retried the job while it was unknown whether the job had run.
- A repeated enqueue call explains a further run only if it was allowed to create a further job (`repeated_calls.py`).
- The cluster remembers the ids of at-most-once jobs for a limited time. After that, a fault may repeat such a job too.
- A job finishes once. The faults that explain a second start also explain a second completion.
- Only the executor's report of the current attempt can cause a retry. Reports of older attempts are ignored.
"""

from collections import Counter

from zhero._core.shard.lineage import has_had
from zhero._core.shard.shard import Shard
from zhero._model.schema.continuations import CONTINUATION_HEADER
from zhero._model.schema.definitions import name_among
from zhero._model.schema.events import JobRetried
from zhero._model.schema.idempotency import SALT_HEADER
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import PROFILES
from zhero._model.schema.tags import AFTER_ERASURE_HEADER, CALLED_AFTER_HEADER
from zhero._model.schema.values import JOB_EXPIRED, NODE_DIED, Run, Status

from ..coverage import count_exemption
from ..processes.node import SimNode
from ..scenario import Scenario
from ..trace import InvariantViolation, format_value
from .copies import witnessed_jobs
from .fault_history import FaultHistory
from .job_history import JobHistories, JobHistory, ObservedEnqueue, ObservedRun, runs_again
from .repeated_calls import RepeatedCalls
from .staleness import Staleness

TAKEOVER_MAX_US = 8_000_000
"""The maximum time that a backup takes to take over the shard of a dead primary."""
_ADDED_HEADERS = AFTER_ERASURE_HEADER, CALLED_AFTER_HEADER, CONTINUATION_HEADER, SALT_HEADER
_MILLION = 1_000_000
_ROUNDING_US = 2_000


def fault_window_us(scenario: Scenario) -> int:
    """Return how long a fault can still affect jobs: the time to detect the fault plus the time for a failover."""
    profile = PROFILES[scenario.profile]
    return TAKEOVER_MAX_US + 1000 * (profile.silence_ms + profile.ping_ms)


class RunChecker:
    """A checker that verifies that no job is altered, starts early or runs too many times (P2, P3)."""

    def __init__(
        self,
        histories: JobHistories,
        fault_history: FaultHistory,
        repeated_calls: RepeatedCalls,
        staleness: Staleness,
        scenario: Scenario,
        coverage: Counter[str],
    ) -> None:
        self._histories = histories
        self._repeated_calls = repeated_calls
        self._staleness = staleness
        self._fault_history = fault_history
        self._drift_ppm = scenario.drift_ppm
        self._coverage = coverage
        self._fault_window_us = fault_window_us(scenario)

    def on_run_start(
        self, history: JobHistory | None, run: Run, node: SimNode, primaries: list[SimNode], at_us: int
    ) -> str:
        """Check that a job is allowed to start now. Call this before the start is recorded in the job's history.

        Returns:
            The fault that allows the start although it breaks a rule, or else an empty string.

        Raises:
            InvariantViolation: The job must not start, or differs from what was enqueued.
        """
        if history is None:
            raise InvariantViolation("P3: a job started that was never enqueued", run.job)
        self._check_content(history, run, node)
        if any(not self._histories.jobs[step].has_succeeded for step in history.needs):
            raise InvariantViolation("P3: a workflow step started before its dependencies succeeded", run.job)
        if history.is_cleanup and not history.runs:  # The workflow decides only when the first attempt starts.
            self._check_cleanup(history, [node, *primaries])
        if history.enqueues and not history.pending_count and not history.accepted_us:
            raise InvariantViolation("P3: a job started although its enqueue call was refused", run.job)
        self._check_token(history, run, primaries)
        reason = self._find_objection(history, run, node, at_us)
        violation, exemption = reason.partition(",")[0], ""
        if reason and (further_job := self._find_further_job(history, reason)):
            count_exemption(self._coverage, violation, further_job)
            # If a fault has caused this run, the further job has yet to start.
            exemption = self.find_exemption(history, [node, *primaries]) if history.runs else ""
        elif reason:
            is_once = reason.startswith("P2") and run.header.once
            if is_once and not self._may_repeat_once(history, [node, *primaries], at_us):
                raise InvariantViolation(f"{reason} on {node.address}, but the job may run at most once", run.job)
            exemption = self.find_exemption(history, [node, *primaries])
            if not exemption and "cancellation was confirmed" in reason:
                exemption = self._find_lost_cancellation(history)
            if not exemption:
                raise InvariantViolation(f"{reason} on {node.address}, without any fault", run.job)
            if reason.startswith("P2") and self._last_worker_is_healthy(history):
                raise InvariantViolation(
                    f"{reason} on {node.address}, although the job's previous worker is healthy", run.job
                )
            if reason.startswith("P2") and self._is_recorded(history) and not self._has_continued_apart(history):
                raise InvariantViolation(
                    f"{reason} on {node.address}, although a journal had recorded the job's completion", run.job
                )
            self._coverage[violation] += 1
            count_exemption(self._coverage, violation, exemption)
        if not history.runs and history.acceptor is not None and history.acceptor is not node:
            self._coverage["job ran elsewhere"] += 1
        return exemption

    def _find_further_job(self, history: JobHistory, objection: str) -> str:
        """Name a reason why the starting run may belong to another job with the same id, or return ""."""
        if "cancellation was confirmed" in objection:
            return self._repeated_calls.explain_start_after_cancellation(history)
        return self._repeated_calls.explain_start(history)

    def _find_lost_cancellation(self, history: JobHistory) -> str:
        """Name the fault if the write of a cancellation was lost by all running nodes, or by more than the backups."""
        losses = self._fault_history.disk_history.losses
        disks = {loss.address for loss in losses if loss.since_us <= history.cancelled_us <= loss.at_us}
        running = [
            node
            for node in self._fault_history.processes
            if node.started_at_us <= history.cancelled_us <= (node.exited_at_us or history.cancelled_us)
        ]
        is_lost = history.cancelled_us and len(disks) >= min(len(running), 1 + self._histories.backups(history))
        return "every disk that had the cancellation lost it" if is_lost else ""

    def _check_token(self, history: JobHistory, run: Run, primaries: list[SimNode]) -> None:
        # A second enqueue call creates a new job. Only a custom id or a schedule makes two such jobs the same one.
        is_one_job = len(self._get_enqueues(history)) == 1
        is_shared_id = bool(run.number) or any(item.call.keyed for item in history.enqueues)
        for earlier in history.runs:
            is_from_rival = bool(primaries and earlier.primaries) and set(primaries).isdisjoint(earlier.primaries)
            if (is_one_job or (is_shared_id and is_from_rival)) and earlier.fence == (run.epoch, run.attempt):
                raise InvariantViolation("P2: two runs have the same fencing token", run.job)

    def _check_cleanup(self, history: JobHistory, nodes: list[SimNode]) -> None:
        unfinished = find_unfinished_run(self._histories, history)
        if unfinished is not None:
            violation = "P3: a cleanup step started while another step was running"
            nodes = [*nodes, unfinished.node, *unfinished.primaries]
        elif history.needs_failure and not has_failed_step(self._histories, history):
            violation = "P3: a step for failures started although no step had failed"
        else:
            self._coverage["cleanup step started"] += 1
            return
        exemption = self.find_exemption(history, nodes)
        if not exemption:
            raise InvariantViolation(f"{violation}, without any fault", history.job)
        count_exemption(self._coverage, violation, exemption)

    def _may_repeat_once(self, history: JobHistory, primaries: list[SimNode], at_us: int) -> bool:
        """Return whether a fault or an operator's retry explains why an at-most-once job runs a second time."""
        last = history.runs[-1]
        since_us = history.accepted_us or history.runs[0].at_us
        if history.revival_requested_us > 0 or self._fault_history.disk_history.lost_since(since_us):
            return True
        if self._repeated_calls.is_id_forgotten(history.job, at_us, is_custom=True):
            return True  # The job is now like any other, so the caller still looks for a fault.
        processes = self._fault_history.processes
        if any(item.is_disk_failing and item.has_exited and item.exited_at_us >= since_us for item in processes):
            return True  # the failed journal lacks its tail, which recorded the node that continued the job
        involved = (*primaries, last.node, *last.primaries)
        restarted = [
            process
            for process in involved
            if process.disk is not None and process.started_at_us > history.stored_since_us
        ]
        others = [process for process in self._fault_history.processes if not process.has_exited]
        return any(
            self._fault_history.met_at_us(process, other) > last.at_us
            for process in restarted
            for other in others
            if other != process
        )

    def _last_worker_is_healthy(self, history: JobHistory) -> bool:
        """Return whether the node that last ran the job is alive, and no fault can explain a second run of the job."""
        last = history.runs[-1]
        since_us = min(history.accepted_us or last.at_us, last.at_us) - self._fault_window_us
        # The deaths of other nodes explain nothing if all replicas were restored after each death.
        return not last.node.observed.has_left and self._fault_history.only_repaired_deaths(last.node, since_us)

    def _is_recorded(self, history: JobHistory) -> bool:
        """Return whether a journal has recorded that the job finished, and no fault can have erased that record."""
        last, fault_history = history.runs[-1], self._fault_history
        if not last.ended_us or runs_again(last.report):
            return False
        for at_us, was_replied in ((history.replied_us, True), (history.recorded_us, False)):
            # Only one kind of fault cannot erase the record: killing all nodes of a healthy cluster at once.
            if at_us < last.ended_us or not fault_history.only_clean_blackouts(at_us - self._fault_window_us):
                continue
            # If a caller received the result, the backups have it too. Otherwise a node that took over may not.
            if fault_history.disk_history.last_takeover_us < at_us or (
                was_replied and self._histories.backups(history)
            ):
                return True
        return False

    def on_job_finished(self, history: JobHistory) -> None:
        """Check that a job is not reported as finished for a second time.

        Raises:
            InvariantViolation: The job finished twice, and no fault explains this.
        """
        if len(history.finishes) < 2:
            return
        last, before = history.finishes[-1], history.finishes[-2]
        if (last.event.attempt, last.event.status) == (before.event.attempt, before.event.status):
            return  # two nodes that both acted as primary received the same report
        may_repeat = history.revival_requested_us >= before.at_us
        may_repeat = may_repeat or history.revivals_explain(end.at_us for end in history.finishes)
        is_occurrence = history.number > 0 or any(run_record.run.number for run_record in history.runs[-1:])
        may_repeat = may_repeat or (is_occurrence and self._is_schedule_forgotten(history, before.at_us))
        # A fault that exempts the second start also exempts the second completion. Look back to the earlier run,
        # because its report may have arrived after the second start.
        since_us = min([before.at_us, *(run.at_us for run in history.runs[-2:])])
        if may_repeat:
            return
        exemptions = [run.exemption for run in history.runs if run.at_us >= before.at_us]
        exemption = (
            self._repeated_calls.explain_completion(history)
            or self.find_exemption(history, [last.node, before.node], since_us)
            or max(exemptions, default="")
        )
        if not (exemption or exemptions):  # The job has not run again, so no start has had an exemption.
            exemption = self._staleness.find_loss(before.at_us, self._histories.backups(history), last.at_us)
        # Such a node cannot know the cluster. While that cluster elects a new owner, there are not two owners yet.
        if not exemption and is_occurrence and self._fault_history.has_founded_apart(last.node, before.at_us):
            exemption = "a node without seeds had started a cluster of its own"
        if not exemption:
            raise InvariantViolation(f"P2: a job finished twice, the second time on {last.node.address}", history.job)
        count_exemption(self._coverage, "P2: a job finished twice", exemption)

    def on_retried(self, node: SimNode, event: JobRetried) -> None:
        """Check that a `JobRetried` event contains the same error that the executor reported for that attempt.

        Raises:
            InvariantViolation: No run with that attempt number ended with that error.
        """
        if any(
            (event.job, event.attempt) in process.executor.never_started for process in self._fault_history.processes
        ):
            return  # the report is about a run that was interrupted before it started, so it has no entry here
        if event.failure is not None and event.failure.kind == NODE_DIED:
            return  # no executor has reported this attempt, because its worker died
        history = self._histories.jobs.get(event.job)
        runs = (
            [run_record for run_record in history.runs if run_record.run.attempt == event.attempt]
            if history is not None
            else []
        )
        if runs and runs[0].run.number and self._fault_history.find_partitioned_owners(runs[0].at_us):
            return  # two owners started the same occurrence, and each numbers its attempts independently
        if runs and all(
            run_record.report is None or run_record.report.outcome.failure != event.failure for run_record in runs
        ):
            message = (
                f"P2: {node.address} retried a job after attempt {event.attempt}, but reported the error of a "
                "different attempt"
            )
            raise InvariantViolation(message, event.job)

    def find_exemption(self, history: JobHistory, others: list[SimNode], min_us: int = 1 << 60) -> str:
        """Describe a recent fault on a node that handled the job. Return an empty string if there was no such fault.

        Args:
            others: Additional nodes whose faults count.
            min_us: A time from which to search for faults, if it is earlier than the job's last run.
        """
        involved = dict.fromkeys([*others, *history.enqueue_nodes])
        since_us = history.accepted_us
        if history.runs:
            last = history.runs[-1]
            since_us = last.at_us
            involved.update(dict.fromkeys([last.node, *last.primaries]))
            if not (last.primaries or history.parent):  # the primary may have died before the run started
                involved.update(
                    dict.fromkeys(process for process in self._fault_history.processes if process.has_exited)
                )
            observed = last.node.observed
            # A node that missed its shutdown deadline does not resend lost reports.
            reported_until_us = observed.left_at_us - (self._fault_window_us if observed.missed_deadline else 0)
            reported_us = observed.reported_at_us.get(history.job, 0) if observed.missed_deadline else 0
            is_late = (
                max(last.ended_us, reported_us) >= reported_until_us or history.job in last.node.executor.unreported
            )
            cut_short = not last.ended_us or (observed.has_left and is_late)
            if cut_short and (last.node.has_exited or observed.has_left):
                return "its worker exited during the run"
        if history.parent in self._histories.jobs:
            involved.update(dict.fromkeys(self._histories.jobs[history.parent].enqueue_nodes))
        since_us = min(since_us, min_us) - self._fault_window_us
        fault_history = self._fault_history
        exemption = fault_history.find_fault(involved, since_us) or fault_history.find_partitioned_owners(since_us)
        if not exemption and self._has_continued_apart(history):
            return "the last node had exited with the newer state in its journal"
        if not exemption and self._has_restarted_after_kill(history, others):
            return "a node was killed with a copy of the job"
        return exemption

    def _has_restarted_after_kill(self, history: JobHistory, nodes: list[SimNode]) -> bool:
        """Return whether one of the nodes restarted after a kill with the job, and no running node has its outcome."""
        running = [node for node in self._fault_history.processes if not node.has_exited and node.loop.is_running]
        if any(history.job in shard.results for node in running for shard in _copies(node)):
            return False
        disks = [node.disk for node in nodes if node.disk is not None]
        return any(
            process.was_killed and process.disk in disks and process.exited_at_us >= run.at_us
            for run in history.runs[-1:]
            for process in self._fault_history.processes
            if process.has_exited and any(shard.known_jobs([history.job]) for shard in _copies(process))
        )

    def _has_continued_apart(self, history: JobHistory) -> bool:
        """Return whether a fault has left two trusted journals, of which only one shows the job's last run or end."""
        # A backup that has stopped gracefully knows that its replica is outdated. One that was killed does not.
        fault_history, processes = self._fault_history, self._fault_history.processes
        job = history.job
        copies = [(node, shard) for node in processes if node.has_exited for shard in _copies(node) if job in shard]
        witnesses = [node for node in processes if node.has_exited and job in witnessed_jobs(node)]
        if not fault_history.find_fault([*[node for node, _ in copies], *witnesses], history.stored_since_us):
            return False
        # A journal that has returned counts as absent until its node has met the others.
        live = [node for node in processes if not node.has_exited]
        present = [
            node.disk
            for node in live
            if all(fault_history.have_met(node, other) for other in live if other is not node)
        ]
        absent = [node for node in processes if fault_history.was_last(node) and node.disk not in present]
        # A node that exited before the run can show the same attempt number, but does not know of the run.
        times_us = [run.at_us for run in history.runs[-1:]] + [finish.at_us for finish in history.finishes[:1]]
        later = [node for node in absent if times_us and node.exited_at_us >= min(times_us)]
        origins = {shard.lineage.origins.get(job, 0) for _, shard in copies}
        return any(_shows_last_change(node, history, origins) for node in later)

    # --- content of a run ---------------------------------------------------------------------------------------------

    def _check_content(self, history: JobHistory, run: Run, node: SimNode) -> None:
        header = run.header
        if self._histories.first_name(header.task) != self._histories.first_name(history.task):
            raise InvariantViolation(f"P3: task {history.task} was enqueued, but {header.task} started", run.job)
        if not name_among(node.observed.specs, header.task, header.definition) and not node.observed.changed_at_us:
            raise InvariantViolation(
                f"P3: {header.task} started on {node.address}, which does not have that task", run.job
            )
        enqueues = self._get_sources(history)
        if enqueues and all(run.params != enqueue.params for enqueue in enqueues):
            raise InvariantViolation(
                f"P3: a job's arguments {format_value(enqueues[0].params)} were changed to {format_value(run.params)}",
                run.job,
            )
        carried = tuple(item for item in header.carried if item[0] not in _ADDED_HEADERS)
        if enqueues and all(carried != enqueue.call.carried for enqueue in enqueues):
            raise InvariantViolation(
                f"P3: a job's headers {enqueues[0].call.carried} were changed to {header.carried}", run.job
            )
        is_changed = any(call.priority == header.priority for call, _ in history.reschedules)
        if enqueues and not is_changed and all(it.call.priority not in (None, header.priority) for it in enqueues):
            raise InvariantViolation(
                f"P3: a job's priority {enqueues[0].call.priority} was changed to {header.priority}", run.job
            )
        # A workflow step that has expired is kept as a failed job, which takes one attempt number.
        errors = [finish.event.failure.kind for finish in history.finishes if finish.event.failure is not None]
        first_attempt = 2 if history.flow and JOB_EXPIRED in errors else 1
        has_earlier_attempts = run.attempt > first_attempt and not history.runs and history.accepted_us > 0
        if (
            has_earlier_attempts
            and not self._fault_history.find_any_fault(history.accepted_us - self._fault_window_us)
            and not self._fault_history.has_any_exit
            and not any(
                (run.job, run.attempt - 1) in node.executor.never_started for node in self._fault_history.processes
            )
        ):
            raise InvariantViolation(
                f"P2: a job's first run has attempt number {run.attempt}, but no fault was injected", run.job
            )
        if run.attempt < 1 or run.tries < 1 or run.tries > run.attempt:
            raise InvariantViolation(
                f"P3: a job has inconsistent counters: attempt={run.attempt} tries={run.tries}", run.job
            )

    def _get_enqueues(self, history: JobHistory) -> list[ObservedEnqueue]:
        """Return the enqueue calls for a job. If a broadcast created the job, return the calls for that broadcast."""
        parent = self._histories.jobs.get(history.parent)
        return history.enqueues or (parent.enqueues if parent is not None else [])

    def _get_sources(self, history: JobHistory) -> list[ObservedEnqueue]:
        """Return the enqueue calls whose arguments and options a job may have, including those of its replacements."""
        if history.group is not None and history.group.rule.then in ("replace", "again"):
            return [*history.enqueues, *history.group.enqueues]
        return self._get_enqueues(history)

    # --- permission to start ------------------------------------------------------------------------------------------

    def _find_objection(self, history: JobHistory, run: Run, node: SimNode, at_us: int) -> str:
        """Describe the rule that this job breaks by starting now. Return "" if it breaks no rule."""
        early_us = self._early_us(history, run, at_us)
        if early_us > 0:
            raise InvariantViolation(f"P3: a job started {early_us // 1000} ms early on {node.address}", run.job)
        if not history.runs:
            return "P7: a job started after its cancellation was confirmed," if history.cancelled_us else ""
        last = history.runs[-1]
        if history.revival_requested_us >= last.at_us:
            return ""
        if history.revivals_explain([*(run_record.at_us for run_record in history.runs), at_us]):
            return ""
        if run.number and self._is_schedule_forgotten(history, last.at_us):
            count_exemption(self._coverage, "P4: the number of a scheduled run was reused", "the schedule was lost")
            return ""
        if not last.ended_us:
            return "P2: a job started while it was running,"
        if not runs_again(last.report):
            return "P2: a job started again after it finished,"
        if history.cancelled_us > last.at_us:
            return "P7: a job started again after its cancellation was confirmed,"
        if (run.epoch, run.attempt) <= last.fence:
            return f"P2: the fencing token did not increase, from {last.fence} to {(run.epoch, run.attempt)},"
        # If a fault has repeated an attempt, a merge keeps the retry time of either run.
        retried = [item for item in history.runs if item.run.attempt == last.run.attempt] if last.exemption else [last]
        is_due = any(last.at_us <= due_us <= at_us for due_us in self._rescheduled_us(history))
        if not (is_due or any(self._is_retry_due(item, at_us) for item in retried)):
            return "P3: a job was retried too early,"
        return ""

    def _rescheduled_us(self, history: JobHistory) -> list[int]:
        """Return the due times that calls have asked for. `ChangeChecker` checks that the accepted one holds."""
        calls = history.reschedules
        return [at_us + self._min_duration_us(call.delay_ms) for call, at_us in calls if call.delay_ms is not None]

    def _is_retry_due(self, run: ObservedRun, at_us: int) -> bool:
        if run.report is None or not runs_again(run.report):
            return False
        if self._histories.was_woken(run.run.job, run.ended_us, run.run.attempt):
            return True
        if self._histories.has_unseen_letter(run.report):
            return True
        return at_us - run.ended_us >= self._min_duration_us(max(1, run.report.delay_ms))

    def _is_schedule_forgotten(self, history: JobHistory, at_us: int) -> bool:
        """Return whether the schedule that created this periodic job may have been lost since `at_us`."""
        # If a schedule is lost, its replacement derives sequence numbers from the clock. It might therefore use a
        # number again, and create a second job with the same id.
        processes = self._fault_history.processes
        primaries = [primary for run in history.runs if run.at_us <= at_us for primary in run.primaries]
        # An owner with a disk fault hands the schedule to another member, and keeps running.
        killed = [node for node in processes if node.was_killed and node.exited_at_us >= at_us]
        primaries = [node for node in killed if node.engine.status.shards.delayed is not None] or primaries
        has_lost_primary = not self._histories.backups(history) and all(primary.has_exited for primary in primaries)
        if self._fault_history.disk_history.all_have_journals:
            # Without backups, the schedule is only in the journal of its primary, which may not have restarted.
            disks = [primary.disk for primary in primaries]
            return has_lost_primary and not any(not node.has_exited and node.disk in disks for node in processes)
        return has_lost_primary or not any(
            not node.has_exited and 0 <= node.joined_at_us <= at_us for node in processes
        )

    def _early_us(self, history: JobHistory, run: Run, at_us: int) -> int:
        """Return how many microseconds too early the job starts at `at_us`, allowing for clock drift.

        A result of 0 or less means that the job is not early.
        """
        due_times_us = [
            enqueue.at_us
            if self._histories.was_woken(history.parent or history.job, enqueue.at_us)
            else enqueue.at_us + self._min_duration_us(enqueue.call.delay_ms)
            for enqueue in self._get_sources(history)
            if history.group is None or enqueue.params == run.params
        ]
        if history.group is not None and history.group.rule.max_wait_ms:
            due_times_us.append(history.enqueues[0].at_us + self._min_duration_us(history.group.rule.max_wait_ms))
        early_us = min([*due_times_us, *self._rescheduled_us(history)], default=at_us) - at_us
        # Each new primary converts timestamps to its own clock, using an offset that may be out of date.
        broadcast = self._histories.jobs.get(history.parent, history)
        return early_us - broadcast.moved_count * 2 * self._drift_ppm * at_us // _MILLION

    def _min_duration_us(self, duration_ms: int) -> int:
        """Return how much simulation time passes while the fastest possible node clock advances by `duration_ms`."""
        return max(0, duration_ms * 1000 * _MILLION // (_MILLION + self._drift_ppm) - _ROUNDING_US)


def _copies(node: SimNode) -> list[Shard]:
    return [
        *[log.shard for log in node.engine.status.shards],
        *[replica.shard for _, replica in node.engine.status.replicas],
    ]


def _shows_last_change(node: SimNode, history: JobHistory, origins: set[int]) -> bool:
    """Return whether a process knows of a job's last run, or that the job with one of these origins has finished."""
    if node in [run.node for run in history.runs[-1:]] + [finish.node for finish in history.finishes]:
        return True
    job = history.job
    for shard in _copies(node):
        record = shard.jobs.peek_record(job)
        if record is not None and history.runs and record.attempt >= history.runs[-1].run.attempt:
            return True
        if not shard.jobs.is_live(job) and any(has_had(shard.lineage.known, job, origin) for origin in origins):
            return True
    return False


def find_unfinished_run(histories: JobHistories, cleanup: JobHistory) -> ObservedRun | None:
    """Return a run in progress that the cleanup step should have waited for, or None."""
    steps = _steps_of(histories, cleanup)
    # A retry can start a step again while a cleanup step is waiting for a worker.
    if any(step.revival_requested_us for step in steps):
        return None
    later: set[JobId] = set()  # the cleanup steps, and the steps that depend on them
    for step in steps:
        if step.is_cleanup or not later.isdisjoint(step.needs):
            later.add(step.job)
    runs = [run for step in steps if step.job not in later for run in step.runs]
    return next((run for run in runs if not run.ended_us and not run.node.has_exited), None)


def has_failed_step(histories: JobHistories, cleanup: JobHistory) -> bool:
    """Return whether another step of the cleanup step's workflow has finished without success."""
    finishes = [finish for step in _steps_of(histories, cleanup) if step is not cleanup for finish in step.finishes]
    return any(finish.event.status is not Status.SUCCEEDED for finish in finishes)


def _steps_of(histories: JobHistories, step: JobHistory) -> list[JobHistory]:
    return [histories.jobs[job] for job in histories.jobs[step.flow].steps]
