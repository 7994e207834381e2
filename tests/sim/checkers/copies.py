"""Tracks which jobs have lost their last copy, so that the loss of any other job is a violation (guarantee P1).

A *copy* of a job is in a shard of a live process, in or beside a complete replica on a live process, or in a journal
that a process reads later. An incomplete snapshot and a frame in flight are not copies, because no node can take them
over.

A fault can destroy copies only by ending a process. A journal matters only when a process reads it, so a disk that was
damaged, lost its latest writes or was never used again needs no special case: the job is simply not found again.

A replica that its primary has released is not a copy either. It can outlast the primary if the backup reads
`DropReplica` late, for example after a blocked event loop. So can a shard whose successor has accepted its handoff. For
the same reason, an older copy of an own shard is no copy of a job that a live node records as transferred: only
the delayed shard may still run that job.
"""

from collections.abc import Collection, Iterable

from zhero._core.journal.intake import unread_records
from zhero._core.shard.lineage import log_id_of
from zhero._core.shard.shard import Shard
from zhero._model.schema.entries import Done, FailedJobRemoved, Imported, Moved, Put
from zhero._model.schema.ids import JobId
from zhero._model.schema.journal import JournalContents, StoredSegment
from zhero._model.schema.members import ShardId
from zhero._model.schema.messages import DropReplica, Frame, HandoffAccepted
from zhero._model.schema.records import Chunk

from ..processes.node import SimNode
from ..trace import TraceStep


class JobCopies:
    """The record of the jobs whose copies were all destroyed.

    Attributes:
        destroyed: The jobs whose last copy in memory ended with a process, and that no process has found since.
    """

    def __init__(self) -> None:
        self.destroyed: set[JobId] = set()
        self._destroyed_in_delayed: set[JobId] = set()

    def has_no_copy(self, job: JobId, live_nodes: Iterable[SimNode]) -> bool:
        """Return whether faults have destroyed every copy from which the job could still run."""
        if job in self.destroyed:
            return True
        own_shards = (
            [node.engine.status.shards.own.shard for node in live_nodes] if job in self._destroyed_in_delayed else []
        )
        return any(job in shard.lineage.transferred.origins and job not in shard for shard in own_shards)

    def on_exit(self, node: SimNode, processes: Collection[SimNode]) -> None:
        """Record the jobs of which the exiting process had the last copy in memory."""
        self._record_unless_copied(jobs_in_memory(node) | waiting_jobs(node), processes)
        survivors = [jobs_in_memory(other, "delayed") for other in processes if not other.has_exited]
        self._destroyed_in_delayed |= jobs_in_memory(node, "delayed").difference(*survivors)

    def _record_unless_copied(self, jobs: set[JobId], processes: Iterable[SimNode]) -> None:
        for other in processes:
            if jobs and not other.has_exited:
                jobs -= jobs_in_memory(other)
        self.destroyed |= jobs

    def _record_late_releases(self, frame: Frame, processes: Collection[SimNode]) -> None:
        """Record the jobs whose last copy the frame releases, if its sender has exited since it sent the frame."""
        released = {message.shard_id for message in frame.reliable if isinstance(message, DropReplica)}
        released |= {message.into for message in frame.reliable if isinstance(message, HandoffAccepted)}
        if not released:
            return
        for sender in processes:
            if sender.has_exited and sender.incarnation == frame.sender:
                shards = [log.shard for log in sender.engine.status.shards if log.id in released]
                self._record_unless_copied(_jobs_in_shards(shards), processes)

    def after_step(self, node: SimNode, step: TraceStep, processes: Collection[SimNode]) -> None:
        """Record late releases, and the jobs that a process has found again: in a journal, a message or a worker."""
        if isinstance(step.argument, Frame):
            self._record_late_releases(step.argument, processes)
        if not (self.destroyed or self._destroyed_in_delayed):
            return
        if isinstance(step.argument, JournalContents):
            for name in ("own", "delayed"):
                self._record_found(jobs_in_memory(node, name), name)
            # Read the journal here too, so that a job that the engine fails to restore does not count as destroyed.
            for segment in step.argument.segments:
                if not segment.is_damaged:
                    unread = {job for put in unread_records(step.argument, segment) for job, _ in put.jobs}
                    self._record_found(jobs_in_segment(segment) | unread, segment.shard_id.name)
        for name, entry in step.entries:
            if isinstance(entry, Imported):
                self._record_found(_jobs_in_chunk(entry.chunk), name)

    def _record_found(self, jobs: Collection[JobId], shard_name: str) -> None:
        self.destroyed.difference_update(jobs)
        if shard_name == "delayed":
            self._destroyed_in_delayed.difference_update(jobs)


def jobs_in_memory(node: SimNode, shard_name: str | None = None) -> set[JobId]:
    """Return the unfinished jobs and failed jobs in a process's shards and complete replicas, or in one kind."""
    shards = [log.shard for log in node.engine.status.shards]
    shards += [replica.shard for _, replica in node.engine.status.replicas if replica.is_in_sync]
    jobs = _jobs_in_shards(shard for shard in shards if shard_name in (None, shard.name))
    return jobs if shard_name == "delayed" else jobs | witnessed_jobs(node)


def waiting_jobs(node: SimNode) -> set[JobId]:
    """Return the jobs in a process's intake that its engine has not taken yet."""
    return {job for call in node.engine.intake.waiting for put in call.puts for job, _ in put.jobs}


def witnessed_jobs(node: SimNode) -> set[JobId]:
    """Return the jobs that a process keeps beside its replicas."""
    records = [put for _, replica in node.engine.status.replicas for put in replica.witnessed.records]
    return {job for put in records for job, _ in put.jobs}


def logs_in_memory(node: SimNode) -> set[int]:
    """Return the ids of the logs of which a process has a copy, including the logs that were merged into those."""
    return logs_in_shards(node).union(
        *[_logs_of(shard_id, item.shard) for shard_id, item in node.engine.status.replicas]
    )


def logs_in_shards(node: SimNode) -> set[int]:
    """Return the ids of the logs that a process has as a primary, including the logs that were merged into those."""
    return {log_id for log in node.engine.status.shards for log_id in _logs_of(log.id, log.shard)}


def _logs_of(shard_id: ShardId, shard: Shard) -> list[int]:
    return [log_id_of(shard_id), *shard.lineage.known]


def _jobs_in_shards(shards: Iterable[Shard]) -> set[JobId]:
    return {job for shard in shards for job in (*shard.jobs.live(), *shard.dead)}


def _jobs_in_chunk(chunk: Chunk) -> list[JobId]:
    return [*chunk.jobs, *[record.job for record in chunk.dead]]


def jobs_in_segment(segment: StoredSegment) -> set[JobId]:
    jobs = set(_jobs_in_chunk(segment.contents))
    for entry in segment.entries:
        if isinstance(entry, Put):
            jobs.update(job for job, _ in entry.jobs)
        elif isinstance(entry, Imported):
            jobs.update(_jobs_in_chunk(entry.chunk))
        elif isinstance(entry, Done | Moved):
            jobs.difference_update(entry.jobs)
        elif isinstance(entry, FailedJobRemoved):
            jobs.discard(entry.job)
    return jobs
