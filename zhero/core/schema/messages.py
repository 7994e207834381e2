"""Messages about jobs that members exchange, and `Frame`, which carries all messages between processes.

A frame has two channels. `Frame.messages` is unreliable: it carries gossip, which is repeated anyway, and messages to
clients. `Frame.reliable` delivers each message once and in order (see `membership/link.py`): it carries the messages
about jobs, and the requests that members forward for their callers.

Receivers dispatch on the type of a message. A message is never modified after it is built.
"""

from __future__ import annotations

from dataclasses import field, replace

from ..lazy_dataclass import dataclass
from .entries import Entry
from .gossip import Gossip
from .ids import JobId
from .members import Incarnation, ShardId
from .records import Chunk
from .requests import RequestMessage
from .values import Header, Progress, Run, RunReport

# --- replication ------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class StartReplica:
    """Ask a backup to create a replica of a shard.

    The primary then sends `SnapshotChunk` messages, followed by the log entries after `last_index`.

    Attributes:
        at_ms: The current time on the primary's clock.
    """

    shard_id: ShardId
    last_index: int
    at_ms: int = 0


@dataclass(slots=True)
class SnapshotChunk:
    """One chunk of the snapshot that initializes a replica.

    Attributes:
        last: Whether the replica is in sync after this chunk.
        more: Whether some results of finished jobs are still missing. The primary sends them later, between log
            entries.
    """

    shard_id: ShardId
    chunk: Chunk
    last: bool
    more: bool = False


@dataclass(slots=True)
class AppendEntries:
    """The next log entries of a shard, sent by the primary to a backup. The first one has the index `first_index`."""

    shard_id: ShardId
    first_index: int
    entries: list[Entry]


NO_REPLICA = -1
"""The special value of `ReplicaAck.last_index` that means "I have no replica of this shard"."""


@dataclass(slots=True)
class ReplicaAck:
    """A backup's acknowledgement that its replica has all log entries up to `last_index`.

    If the backup no longer has the replica, `last_index` is `NO_REPLICA`.

    Attributes:
        is_leaving: The backup is shutting down.
    """

    shard_id: ShardId
    last_index: int
    is_leaving: bool = False


@dataclass(slots=True)
class BackupList:
    """A message that lists the backups whose replica of a shard is in sync.

    If the primary dies, these backups elect the new primary.

    Attributes:
        is_spare: Whether the receiver may shut down without waiting for a replacement backup. This is the case if there
            are enough other replicas, or if no member could replace the receiver.
    """

    shard_id: ShardId
    backups: list[Incarnation]
    is_spare: bool = False


@dataclass(slots=True)
class DropReplica:
    """Ask a backup to drop its replica of the shard."""

    shard_id: ShardId


@dataclass(slots=True)
class ReplicaPosition:
    """A message that reports how many log entries the sender's replica of a shard has.

    After the primary has died, the backups compare these positions to choose which backup takes over.

    Attributes:
        next_index: The index of the first entry that the replica lacks; 0 if the sender has no replica.
        complete: The replica also has all stored results of finished jobs.
    """

    shard_id: ShardId
    next_index: int
    complete: bool = True


# --- assignments ------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class AssignmentBatch:
    """A compact form of several `Run` objects that differ only in job id and arguments. `Run` describes the fields."""

    jobs: list[tuple[JobId, bytes]]
    header: Header
    attempt: int
    tries: int
    epoch: int
    enqueued_at_ms: int
    number: int = 0
    checkpoint: bytes = b""

    def runs(self) -> list[Run]:
        """Return one `Run` for each job in the batch."""
        if self.checkpoint:
            return [replace(run, checkpoint=self.checkpoint) for run in replace(self, checkpoint=b"").runs()]
        header, attempt, tries, epoch = self.header, self.attempt, self.tries, self.epoch
        at_ms, number = self.enqueued_at_ms, self.number
        return [Run(job, header, params, attempt, tries, epoch, at_ms, number) for job, params in self.jobs]


@dataclass(slots=True)
class AssignJobs:
    """Assign jobs to the receiving worker.

    Attributes:
        more: The primary has more ready jobs.
        after_index: The worker, which is also a backup, starts the jobs only after it has stored the log entry with
            this index. 0 means that the worker starts the jobs immediately.
    """

    shard_id: ShardId
    batches: list[AssignmentBatch]
    more: bool
    after_index: int = 0

    @property
    def runs(self) -> list[Run]:
        """The assigned jobs as `Run` objects, in the order in which the worker must start them."""
        runs: list[Run] = []
        for batch in self.batches:
            runs += batch.runs()
        return runs


@dataclass(slots=True)
class RunsStarted:
    """A message from a worker: these jobs have started or made progress. The information is only shown to users.

    Attributes:
        progress: The progress of each job; empty if the message reports none.
    """

    shard_id: ShardId
    jobs: list[JobId]
    progress: list[Progress] = field(default_factory=list[Progress])


@dataclass(slots=True)
class RunsFinished:
    """The results of finished jobs, sent by a worker to the primary.

    The worker keeps the results until it receives `ReportsAcked`.

    Attributes:
        window: The maximum number of jobs that the primary is allowed to assign to the worker at one time. None means
            the number of jobs that the worker can run at once.
    """

    shard_id: ShardId
    reports: list[RunReport]
    window: int | None


@dataclass(slots=True)
class ReturnJobs:
    """A message from a worker that gives unstarted jobs back to the primary.

    The worker sends this if it has no free capacity or no longer defines the task.

    Attributes:
        window: See `RunsFinished.window`.
    """

    shard_id: ShardId
    jobs: list[JobId]
    window: int | None


@dataclass(slots=True)
class ReportsAcked:
    """Reply to `RunsFinished`: the primary and its backups have recorded the results of these jobs."""

    shard_id: ShardId
    jobs: list[JobId]


@dataclass(slots=True)
class RecallJobs:
    """Ask a worker to stop or drop these jobs, because the jobs were cancelled or assigned to another worker."""

    shard_id: ShardId
    jobs: list[JobId]


@dataclass(slots=True)
class RunsObsolete:
    """Notify a worker that its results for these jobs will be ignored, because the jobs were reassigned or finished."""

    shard_id: ShardId
    jobs: list[JobId]


@dataclass(slots=True)
class CannotStop:
    """Reply to `RecallJobs`: the worker cannot stop this job, so the job keeps running."""

    shard_id: ShardId
    job: JobId


@dataclass(slots=True)
class WindowUpdate:
    """A message from a worker that announces to a primary how many jobs the worker accepts at one time (`window`).

    The number is the total for all shards of that primary. None means the number of jobs that the worker can run at
    once.
    """

    window: int | None


@dataclass(slots=True)
class NoWork:
    """Notify a worker that this primary has no jobs to assign, so that the worker can ask another primary for jobs."""


@dataclass(slots=True)
class WorkAvailable:
    """Notify a worker that this primary has ready jobs and has not found a worker with free capacity."""


@dataclass(slots=True)
class CheckAssignments:
    """Ask a worker whether it still has these jobs. The primary sends this if no result has arrived for a long time."""

    shard_id: ShardId
    jobs: list[JobId]


@dataclass(slots=True)
class AssignmentsMissing:
    """Reply to `CheckAssignments`: the worker does not have these jobs."""

    shard_id: ShardId
    jobs: list[JobId]


# --- failover and handoff ---------------------------------------------------------------------------------------------


@dataclass(slots=True)
class QueryAssignments:
    """Ask a member which jobs of a shard it is working on, and whether the shard has a new primary.

    This message is called the *recovery query*. It is sent when the shard's primary has died, has come back, or has a
    blocked event loop. The sender is either the old primary, or the backup that intends to take over.

    Attributes:
        next_index: The index of the first log entry that the sender lacks. Backups of earlier releases send 0.
    """

    ref: int
    shard_id: ShardId
    next_index: int = 0


@dataclass(slots=True)
class ActiveAssignment:
    """A job that another node has assigned to a worker. `report` is the result if the job has already finished."""

    run: Run
    started: bool
    report: RunReport | None = None


@dataclass(slots=True)
class ActiveAssignments:
    """Reply to `QueryAssignments`: the jobs of the queried shard that are assigned to the sender.

    Attributes:
        into: The shard that has taken over the queried shard, if any.
        more: Another part of the reply follows.
        has_replica: Whether the sender has a copy of the shard `into`. The exact meaning depends on the case.
            - If `into` is not the queried shard, there are two possibilities. Either the primary of `into` is also
              gone, and the sender has a replica. Or the sender is the primary of `into`, has just come back, and is
              still checking whether it keeps that shard.
            - If `into` is the queried shard and the old primary sent the query, that primary has lost its last log
              entries. The sender will send its replica to that primary.
            - If `into` is the queried shard and another member sent the query, the sender is the primary. The sender
              has at least as many log entries as that member.
    """

    ref: int
    assignments: list[ActiveAssignment]
    into: ShardId | None
    more: bool
    has_replica: bool = False


@dataclass(slots=True)
class ShardMoved:
    """An announcement that all jobs of the shard `shard_id`, including running jobs, now belong to the shard `into`.

    If the two ids are equal, a takeover of the shard was cancelled, and the existing primary continues.

    Attributes:
        more: The assignments have moved, but some of the other state has not arrived yet.
    """

    shard_id: ShardId
    into: ShardId
    more: bool = False


@dataclass(slots=True)
class HandoffChunk:
    """One chunk of a shard that the sender hands off to the receiver.

    Attributes:
        last: This chunk completes the shard.
        at_ms: The current time on the sender's clock.
        last_index: The index of the last log entry in the sender's replica. It is set only when a backup sends its
            replica back to a primary that lost the end of its log.
        replica_index: If not 0, the chunk is empty, and the receiver must use its own replica of the shard instead.
            That replica is complete once it has the log entry with this index.
    """

    shard_id: ShardId
    chunk: Chunk
    last: bool
    at_ms: int = 0
    last_index: int = 0
    replica_index: int = 0


@dataclass(slots=True)
class HandoffAccepted:
    """Reply to a shard handoff: the handoff has succeeded.

    The receiving node has merged the jobs into its shard `into` and has replicated them.
    """

    shard_id: ShardId
    into: ShardId


@dataclass(slots=True)
class HandoffRefused:
    """Reply to a shard handoff: the receiving node cannot take the shard.

    Either that node has left the cluster, or it was offered the delayed queue but is not the elected leader.

    Attributes:
        lacks_replica: The receiver could take the shard, but lacks the replica that the handoff refers to.
    """

    shard_id: ShardId
    lacks_replica: bool = False


@dataclass(slots=True)
class OwnerAnnouncement:
    """An announcement of the leader that manages the delayed jobs.

    The leader is the primary of the shard `shard_id`.
    """

    shard_id: ShardId


# --- frames -------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Rejected:
    """The reply to a frame that comes from another cluster or from an incompatible version of zhero.

    The receiver does not process such a frame.
    """

    reason: str


Message = (
    RequestMessage
    | Gossip
    | Rejected
    | StartReplica
    | SnapshotChunk
    | AppendEntries
    | ReplicaAck
    | BackupList
    | DropReplica
    | ReplicaPosition
    | AssignJobs
    | RunsStarted
    | RunsFinished
    | ReturnJobs
    | ReportsAcked
    | RecallJobs
    | RunsObsolete
    | CannotStop
    | WindowUpdate
    | NoWork
    | WorkAvailable
    | CheckAssignments
    | AssignmentsMissing
    | QueryAssignments
    | ActiveAssignments
    | ShardMoved
    | HandoffChunk
    | HandoffAccepted
    | HandoffRefused
    | OwnerAnnouncement
)


@dataclass(slots=True)
class Frame:
    """All messages that one process sends to another in one loop iteration.

    Attributes:
        to: The receiver; None if the sender does not know it yet, or if the frame is published to all members.
        messages: Messages that may be lost.
        reliable: Messages that arrive once and in order, in this frame or a retransmission. Only members use them.
        first_sequence: The sequence number of the first reliable message; 0 if there is none.
        ack: The sequence number of the last reliable message that the sender has received from the receiver; 0 if there
            is none.
    """

    sender: Incarnation
    to: Incarnation | None
    messages: list[Message]
    reliable: list[Message] = field(default_factory=list["Message"])
    first_sequence: int = 0
    ack: int = 0
