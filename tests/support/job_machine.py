"""A state machine that applies random log entries to a shard and to a model of its jobs."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from tests.support.conversations import ME, Node
from zhero._core.replication.log import ShardLog
from zhero._core.shard.shard import Shard
from zhero._model.schema.entries import Entry
from zhero._model.schema.ids import NO_JOB, JobId, child_job_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    CancelJob,
    DiscardFailedJob,
    Enqueue,
    Refusal,
    Refused,
    RetryFailedJob,
    StartTask,
    StopTask,
)
from zhero._model.schema.values import Disposition, JobState, TaskSpec

SPECS = (
    TaskSpec("mail"),
    TaskSpec("sms", priority=5, result_ttl_ms=0),
    TaskSpec("clean", "all"),
    TaskSpec("tick", frequency_ms=300),
    TaskSpec("sweep", "all", frequency_ms=700, fixed_rate=True, reenqueue_on_error=False),
)
LIMITS = Limits(jobs_max=12, results_max_count=4, ids_max_count=2, id_ttl_ms=2000)
STATES = {
    "delayed": "waiting",
    "ready": "waiting",
    "lent": "assigned",
    "running": "assigned",
    "spread": "broadcast",
    "dead": "dead",
}


@dataclass
class ModelJob:
    """The model of a live job or failed job. `parent` is the broadcast of a child job; `shard_name` holds the job."""

    task: str
    shard_name: str
    state: str = "waiting"
    not_before_ms: int = 0
    attempt: int = 0
    tries: int = 0
    cancel_requested: bool = False
    parent: JobId | None = None

    @property
    def is_unsplit_broadcast(self) -> bool:
        return self.task == "clean" and self.parent is None and self.state == "waiting" and not self.attempt


class JobMachine(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.node = Node(limits=LIMITS)
        self.known: dict[JobId, ModelJob] = {}
        self.tasks: set[str] = set()
        self.capacity = 0
        self.previous_assigned_count = 0
        self.replicas = [(log.shard, replica_from_entries(log)) for log in self.node.engine.status.shards]
        self.define({spec.name for spec in SPECS})

    def pick(self, choice: int, *states: str) -> JobId:
        jobs = [job for job, known in self.known.items() if known.state in states]
        return jobs[choice % len(jobs)]

    def has(self, *states: str) -> bool:
        return any(known.state in states for known in self.known.values())

    # --- the model ----------------------------------------------------------------------------------------------------

    def close(self, job: JobId) -> ModelJob:
        """Remove a finished job from the model, together with its parent."""
        known = self.known.pop(job)
        if known.parent is not None:
            self.known.pop(known.parent, None)
        return known

    def dead_letter(self, job: JobId) -> None:
        known = self.close(job)
        self.known[job] = replace(known, state="dead", tries=known.tries + 1, parent=None)

    def is_ready(self, known: ModelJob) -> bool:
        due = known.not_before_ms <= self.node.now_ms
        return known.state == "waiting" and due and known.task in self.tasks

    def check_step(self) -> None:
        """Update the model after a step, and check the jobs that have started.

        Child jobs whose task is gone have finished, and ready broadcasts have been split.
        """
        for job, known in list(self.known.items()):
            due = known.not_before_ms <= self.node.now_ms
            if known.parent is not None and known.state == "waiting" and due and known.task not in self.tasks:
                self.close(job)  # Only this member may run the child job.
        for job, known in list(self.known.items()):
            if known.is_unsplit_broadcast and self.is_ready(known):
                if self.capacity:
                    known.state = "broadcast"
                    self.known[child_job_id(job, ME.incarnation.node)] = ModelJob("clean", known.shard_name, parent=job)
                else:
                    del self.known[job]
        for run in self.node.starts:
            if run.number:  # Occurrences start without an enqueue. For a broadcast, the run is that of its child.
                parent = NO_JOB if run.header.scope == "all" else None
                self.known.setdefault(run.job, ModelJob(run.header.task, "delayed", parent=parent))
            known = self.known[run.job]
            assert self.is_ready(known)
            assert run.header.task == known.task
            known.state = "assigned"
            known.attempt += 1
            assert (run.attempt, run.tries) == (known.attempt, known.tries + 1)
        assigned_count = sum(known.state == "assigned" for known in self.known.values())
        assert assigned_count <= max(self.capacity, self.previous_assigned_count)
        self.previous_assigned_count = assigned_count
        if assigned_count < self.capacity:
            assert not [job for job, known in self.known.items() if self.is_ready(known)]

    # --- steps ----------------------------------------------------------------------------------------------------

    @rule(tasks=st.sets(st.sampled_from([spec.name for spec in SPECS]), min_size=3))
    def define(self, tasks: set[str]) -> None:
        self.tasks = tasks
        self.node.define(*(spec for spec in SPECS if spec.name in tasks))
        self.check_step()

    @rule(capacity=st.integers(0, 3))
    def change_capacity(self, capacity: int) -> None:
        self.capacity = capacity
        self.node.capacity(capacity)
        self.check_step()

    @rule(
        task=st.sampled_from(["mail", "sms", "clean"]),
        count=st.integers(1, 3),
        delay_ms=st.sampled_from([0, 0, 1, 50, 400]),
        keyed=st.booleans(),
    )
    def enqueue(self, task: str, count: int, delay_ms: int, keyed: bool) -> None:
        jobs = [self.node.new_id() for _ in range(count)]
        live = sum(len(log.shard) for log in self.node.engine.status.shards)
        answer = self.node.ask(Enqueue(task, [(job, b"12") for job in jobs], delay_ms=delay_ms, keyed=keyed))
        if task not in self.tasks:
            assert answer == Refused(Refusal.UNKNOWN_TASK, task)
        elif live + count > LIMITS.jobs_max:
            assert isinstance(answer, Refused)
        else:
            assert answer == Accepted(jobs)
            not_before_ms = self.node.now_ms + delay_ms + 1 if delay_ms else 0
            where = "delayed" if delay_ms or keyed else "own"
            self.known.update((job, ModelJob(task, where, not_before_ms=not_before_ms)) for job in jobs)
        self.check_step()

    @precondition(lambda self: self.has("waiting", "assigned", "broadcast", "dead"))
    @rule(choice=st.integers(0, 99))
    def enqueue_again(self, choice: int) -> None:
        job = self.pick(choice, "waiting", "assigned", "broadcast", "dead")
        if "mail" in self.tasks:
            assert self.node.ask(Enqueue("mail", [(job, NO_PARAMS)])) == Accepted([job])
        self.check_step()

    @precondition(lambda self: self.has("assigned"))
    @rule(choice=st.integers(0, 99))
    def start(self, choice: int) -> None:
        self.node.started(self.pick(choice, "assigned"))
        self.check_step()

    @precondition(lambda self: self.has("assigned"))
    @rule(choice=st.integers(0, 99), disposition=st.sampled_from(Disposition), delay_ms=st.sampled_from([1, 60]))
    def finish(self, choice: int, disposition: Disposition, delay_ms: int) -> None:
        job = self.pick(choice, "assigned")
        known = self.known[job]
        again = disposition in (Disposition.RETRY, Disposition.SNOOZE) and not known.cancel_requested
        self.node.finished(job, disposition, delay_ms=delay_ms)
        if again:
            known.state, known.not_before_ms = "waiting", self.node.now_ms + delay_ms + 1
            known.tries += disposition is Disposition.RETRY
        elif disposition is Disposition.DEAD:
            self.dead_letter(job)
        else:
            self.close(job)
        self.check_step()

    @precondition(lambda self: self.has("waiting", "assigned", "broadcast", "dead"))
    @rule(choice=st.integers(0, 99))
    def cancel(self, choice: int) -> None:
        job = self.pick(choice, "waiting", "assigned", "broadcast", "dead")
        state = self.known[job].state
        answer = self.node.ask(CancelJob(job))
        touched = [child_job_id(job, ME.incarnation.node)] if state == "broadcast" else [job]
        waits = state != "dead" and self.known[touched[0]].state == "waiting"
        assert answer == (ActionResult(False) if state == "dead" else ActionResult(True) if waits else None)
        if waits:
            self.close(touched[0])
        elif state != "dead":
            assert self.node.stops == touched
            self.known[touched[0]].cancel_requested = True
        self.check_step()

    @precondition(lambda self: self.has("dead"))
    @rule(choice=st.integers(0, 99))
    def retry(self, choice: int) -> None:
        job = self.pick(choice, "dead")
        assert self.node.ask(RetryFailedJob(job)) == ActionResult(True)
        known = self.known.pop(job)
        known.state, known.tries, known.not_before_ms, known.cancel_requested = "waiting", 0, 0, False
        self.known[job] = known
        self.check_step()

    @precondition(lambda self: self.has("dead"))
    @rule(choice=st.integers(0, 99))
    def discard(self, choice: int) -> None:
        job = self.pick(choice, "dead")
        assert self.node.ask(DiscardFailedJob(job)) == ActionResult(True)
        del self.known[job]
        self.check_step()

    @rule(task=st.sampled_from(["tick", "sweep"]), stop=st.booleans())
    def stop_or_start(self, task: str, stop: bool) -> None:
        self.node.ask(StopTask(task) if stop else StartTask(task))
        self.check_step()

    @rule(duration_ms=st.sampled_from([0, 1, 2, 49, 60, 400, 3000]))
    def tick(self, duration_ms: int) -> None:
        self.node.tick(duration_ms)
        self.check_step()

    # --- invariants ---------------------------------------------------------------------------------------------------

    @invariant()
    def jobs_match_the_model(self) -> None:
        listed = {info.job: info for info in (*self.node.jobs(), *self.node.jobs(dead=True))}
        for job, known in self.known.items():
            info = listed.pop(job, None) or self.node.find(job)
            assert info is not None, known
            assert (STATES[info.state.value], info.task) == (known.state, known.task)
            assert (info.attempt, info.tries) == (known.attempt, known.tries)
        assert all(info.number for info in listed.values())

    @invariant()
    def replica_equals_its_shard(self) -> None:
        for shard, replica in self.replicas:
            replica.endings.finished.clear()
            replica.check()
            assert comparable_state(shard) == comparable_state(replica)


def replica_from_entries(log: ShardLog) -> Shard:
    """Return a replica that receives every future entry of the log."""
    shard = log.shard
    replica = Shard(shard.name, shard.primary, shard.epoch, LIMITS)
    replica.last_index = shard.last_index  # As after a snapshot. The first entry of a delayed shard sets its epoch.

    def tap(number: int, entry: Entry) -> None:
        assert number == log.last_index
        replica.apply(entry)

    log.on_append = tap
    return replica


def comparable_state(shard: Shard) -> dict[str, Any]:
    """Return the comparable state of a shard. Starts are left out, because no entry records them."""
    state_by_name = {name: getattr(shard.jobs, name) for name in ("ready", "delayed", "broadcasts", "keyed", "bytes")}
    state_by_name.update(schedules=shard.schedules, occurrences=shard.occurrences)
    state_by_name.update(transferred=shard.lineage.transferred.origins)
    for name, records in (("records", shard.jobs.peek_records()), ("dead", shard.dead)):
        state_by_name[name] = [
            replace(
                record, started_at_ms=0, state=JobState.ASSIGNED if record.state is JobState.RUNNING else record.state
            )
            for record in records.values()
        ]
    return state_by_name
