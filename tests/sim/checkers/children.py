"""Checks that every parent finishes, and that a child is cancelled exactly if it has a cause (guarantees P3 and P6).

The causes are a call that names the child, and the end of the parent's generation: the parent has succeeded, was
cancelled or discarded, or has started afresh. A failure of the parent is no cause, and neither is any fault.

The liveness phase cancels the jobs that wait for a message that was never sent. If a parent waits for a child that may
return with a lost shard, it skips the 24 hours for which the loss is shown.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from zhero._core.shard.shard import Shard
from zhero._model.codec.values import decode
from zhero._model.schema.continuations import continuation_of
from zhero._model.schema.entries import CancelRequested, Done, Entry, FailedJobRemoved, Imported, Replaced
from zhero._model.schema.ids import JobId, is_child_key
from zhero._model.schema.members import NO_TERM
from zhero._model.schema.parcels import ParcelAction, parcel_in
from zhero._model.schema.records import JobRecord
from zhero._model.schema.requests import ChildAction, Enqueue, TendChildren
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._model.schema.values import JobState, Status

from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep
from .job_history import JobHistories
from .losses import LossChecker
from .staleness import Staleness

_FAILURES = (Status.FAILED, Status.CRASHED)
_ENDED = 1 << 60
"""The generation of a parent that has ended."""


def stored_records(nodes: Iterable[SimNode]) -> list[tuple[SimNode, JobRecord]]:
    """Return the unfinished and failed jobs that have a record of their own, each with its primary."""
    stores = [(node, log.shard.jobs) for node in nodes for log in node.engine.status.shards]
    return [(node, record) for node, store in stores for record in (*store.records.values(), *store.dead.values())]


def has_cancelled(shard: Shard, job: JobId) -> bool:
    """Return whether a shard has the result of a cancelled job in place of the job."""
    outcome = shard.results.outcome(job)
    return job not in shard and outcome is not None and outcome.status is Status.CANCELLED


@dataclass(slots=True)
class _Child:
    parent: JobId
    generation: int
    enqueued_us: int
    is_given_up: bool = False


class ChildChecker:
    """A checker that follows the children of each parent."""

    def __init__(
        self, histories: JobHistories, staleness: Staleness, losses: LossChecker, coverage: Counter[str]
    ) -> None:
        self._histories = histories
        self._staleness = staleness
        self._losses = losses
        self._coverage = coverage
        self._children: dict[JobId, _Child] = {}
        # The cancelled jobs that are no known children yet, each with the time at which an owner has stored the
        # cancellation without having the job, or 0.
        self._cancelled: dict[JobId, int] = {}
        self._generations: dict[JobId, int] = {}  # parent -> the latest generation that any primary has logged

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Record new children and ended parents, and check each cancellation. Call this after the step is recorded.

        Raises:
            InvariantViolation: A child is cancelled without a cause.
        """
        for _, call in step.calls:
            if isinstance(call, Enqueue) and call.parent and is_child_key(call.key):  # A damaged frame can name one.
                ((job, params),) = call.jobs
                self._children.setdefault(job, _Child(call.parent, decode(params)["generation"], step.at_us))
                self._generations.setdefault(call.parent, 0)
            elif isinstance(call, TendChildren) and call.action is ChildAction.CANCEL:
                for job, _ in call.children:
                    self._children[job].is_given_up = True
        for _, entry in step.entries:
            self._record_generations(entry)
            is_forestalling = isinstance(entry, Imported) and entry.source.term == NO_TERM
            for job in _cancelled_by(entry):
                self._cancelled[job] = self._cancelled.get(job) or step.at_us * is_forestalling
        for job in [job for job in self._cancelled if job in self._children]:
            history, forestalled_us = self._histories.jobs[job], self._cancelled.pop(job)
            history.forestalled_us = history.forestalled_us or forestalled_us
            self._on_cancelled(job, step.at_us)
        self._record_dropped(node, step)

    def _record_dropped(self, node: SimNode, step: TraceStep) -> None:
        """Record the children that a merge has brought to an owner which had cancelled them before."""
        if (log := node.engine.status.shards.delayed) is None:
            return
        merged = [item[0] for _, entry in step.entries if isinstance(entry, Imported) for item in entry.chunk.origins]
        for history in [self._histories.jobs[job] for job in merged if job in self._children]:
            history.was_dropped |= bool(history.forestalled_us) and has_cancelled(log.shard, history.job)

    def _record_generations(self, entry: Entry) -> None:
        if isinstance(entry, Done):
            # A merge that copies a failed job logs its failure in this form too.
            ends = zip(entry.jobs, entry.outcomes, strict=True)
            self._generations |= {job: _ENDED for job, it in ends if it.status not in _FAILURES}
        elif isinstance(entry, FailedJobRemoved):
            self._generations[entry.job] = _ENDED
        elif isinstance(entry, Replaced) and entry.header is not None:
            generation = continuation_of(entry.header.carried).generation
            self._generations[entry.job] = max(generation, self._generations.get(entry.job, 0))

    def _on_cancelled(self, job: JobId, at_us: int) -> None:
        child, history = self._children[job], self._histories.jobs[job]
        has_parent_ended = self._generations[child.parent] > child.generation
        is_named = history.cancel_requested_us or history.was_discard_requested or child.is_given_up
        self._coverage["child cancelled with its parent"] += has_parent_ended and not is_named
        if not (has_parent_ended or is_named):
            raise InvariantViolation("P3: a child was cancelled without a cause", job, child.parent)
        history.cancel_requested_us = history.cancel_requested_us or at_us

    def must_be_cancelled(self, job: JobId, live_nodes: list[SimNode]) -> bool:
        """Return whether a job is a child whose parent has ended, and no fault can have destroyed the link to it."""
        if (child := self._children.get(job)) is None or self._generations[child.parent] <= child.generation:
            return False
        parents = [record for _, record in stored_records(live_nodes) if record.job == child.parent]
        if any(continuation_of(record.header.carried).generation <= child.generation for record in parents):
            return False  # A fault has undone the end.
        return not self._find_loss(child)

    def _find_loss(self, child: _Child) -> str:
        return self._staleness.find_loss(child.enqueued_us, self._histories.default_backups, _ENDED)

    def find_leftover(self, live_nodes: list[SimNode]) -> InvariantViolation | None:
        """Return an error if a parent, a parcel or the child of an ended parent is left, or else None."""
        for node, record in stored_records(live_nodes):
            job = record.job
            if record.state in (JobState.DEAD, JobState.HELD) or _awaited_job(node, record, live_nodes):
                continue
            if record.header.task == MESSAGE_TASK:
                return InvariantViolation("P6: a parcel was never delivered", job)
            if self.must_be_cancelled(job, live_nodes):
                return InvariantViolation("P6: a child has outlived its parent", job, self._children[job].parent)
            if record.mailbox.open_links() and not self._losses.is_stuck(live_nodes, job):
                children = [letter.job for letter in record.mailbox.open_links()]
                return InvariantViolation("P6: a parent never finished", job, *children)
        return None


def awaited_jobs(live_nodes: list[SimNode]) -> set[JobId]:
    """Return the jobs that may return with a lost shard and for which parcels wait, and those that the letters name."""
    jobs: set[JobId] = set()
    for node, record in stored_records(live_nodes):
        if job := _awaited_job(node, record, live_nodes):
            jobs.update([job], [letter.job for letter in record.mailbox])
    return jobs


def awaits_lost_child(live_nodes: list[SimNode]) -> bool:
    """Return whether an unfinished parent waits for a child that may return with a lost shard."""
    return any(
        _may_return(letter.job, node, live_nodes)
        for node, record in stored_records(live_nodes)
        if record.state not in (JobState.DEAD, JobState.HELD)
        for letter in record.mailbox.open_links()
    )


def awaits_unknown_job(live_nodes: list[SimNode]) -> bool:
    """Return whether a parcel is for a job that no node has."""
    jobs = (_addressee(record) for _, record in stored_records(live_nodes))
    return any(job and _is_unknown(job, live_nodes) for job in jobs)


def _addressee(record: JobRecord) -> JobId | None:
    """Return the job to which a record is still to be delivered, if the record is a parcel."""
    parcel = parcel_in(record.header, ()) if record.header.task == MESSAGE_TASK else None
    if parcel is None or parcel.action is not ParcelAction.DELIVER or record.state is JobState.DEAD:
        return None
    return parcel.job


def _awaited_job(node: SimNode, record: JobRecord, live_nodes: list[SimNode]) -> JobId | None:
    """Return the job that a parcel is for, if that job may return with a lost shard."""
    job = _addressee(record)
    return job if job and _may_return(job, node, live_nodes) else None


def _is_unknown(job: JobId, live_nodes: list[SimNode]) -> bool:
    shards = [log.shard for node in live_nodes for log in node.engine.status.shards]
    return not any(job in shard or shard.results.outcome(job) is not None for shard in shards)


def _may_return(job: JobId, node: SimNode, live_nodes: list[SimNode]) -> bool:
    """Return whether no node has a job or its result, and `node` knows of a lost shard."""
    return _is_unknown(job, live_nodes) and not all(loss.is_recovered for loss in node.engine.status.losses.known)


def _cancelled_by(entry: Entry) -> Iterator[JobId]:
    if isinstance(entry, CancelRequested):
        yield entry.job
    elif isinstance(entry, Done):
        yield from [job for job, it in zip(entry.jobs, entry.outcomes, strict=True) if it.status is Status.CANCELLED]
    elif isinstance(entry, Imported):  # The owner stores such a result for a child that does not exist yet.
        yield from [item.job for item in entry.chunk.results if item.outcome.status is Status.CANCELLED]
