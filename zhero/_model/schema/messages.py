"""Messages about jobs that members exchange, and `Frame`, which carries all messages between processes.

A frame has two channels. `Frame.messages` is unreliable: it carries gossip, which is repeated anyway, and messages to
clients. `Frame.reliable` delivers each message once and in order (see `membership/link.py`): it carries the messages
about jobs, and the requests that members forward for their callers.

Receivers dispatch on the type of a message. A message is never modified after it is built.
"""

from __future__ import annotations

from dataclasses import field
from itertools import repeat

from zhero._system.lazy_dataclass import dataclass

from .batching import Batching
from .columns import Columns
from .copies import CopyInfo
from .entries import Entry, Put
from .gossip import Gossip
from .ids import JobId
from .members import Incarnation, ShardId
from .records import Chunk
from .requests import RequestMessage
from .values import FinalReport, Header, ProgressReport, Run, RunReport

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
    """A message from a primary to a backup with one piece of the snapshot that initializes the backup's replica.

    Attributes:
        last: Whether the replica is in sync after this piece.
        more: Whether the replica still lacks some stored results of finished jobs. The primary sends these results
            later.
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
    at_ms: int = 0  # the sender's clock, or 0 from zhero 0.5.0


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
class IntakeRecords:
    """Ask a shard's witness to store consecutive records of the intake (see `calls/witness.py`).

    The message has a frame of its own, and the reply returns on the connection of that frame.
    """

    shard_id: ShardId
    records: list[Put]


@dataclass(slots=True)
class IntakeAck:
    """Reply to `IntakeRecords`: the witness has stored the intake up to `position`. A refusal has the position 0."""

    shard_id: ShardId
    position: int


@dataclass(slots=True)
class BackupList:
    """A message in which a shard's primary lists the backups that have an up-to-date replica of the shard.

    If the primary dies, these backups elect the new primary.

    Attributes:
        is_spare: Whether the receiving backup is allowed to shut down before another member has replaced it. True if
            the shard has enough other replicas, or if no replacement is available.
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
    """Several job attempts (`Run` objects) in a compact form for sending.

    The attempts differ only in job id, arguments and `columns`, so the other fields are stored once. `Run` documents
    these fields.
    """

    jobs: list[tuple[JobId, bytes]]
    header: Header
    attempt: int
    tries: int
    epoch: int
    enqueued_at_ms: int
    number: int = 0
    checkpoint: bytes = b""
    expires_in_ms: int | None = None
    batching: Batching | None = None
    columns: Columns | None = None

    def runs(self, pool: str = "") -> list[Run]:
        """Return one `Run` for each job in the batch. `pool` is the slot pool in which the jobs will run."""
        attempt, tries, epoch, batching = self.attempt, self.tries, self.epoch, self.batching
        at_ms, number, checkpoint, expires_in_ms = self.enqueued_at_ms, self.number, self.checkpoint, self.expires_in_ms
        headers = repeat(self.header) if self.columns is None else self.columns.headers(self.header, len(self.jobs))
        return [
            Run(job, header, params, attempt, tries, epoch, at_ms, number, checkpoint, expires_in_ms, pool, batching)
            for (job, params), header in zip(self.jobs, headers, strict=False)
        ]


@dataclass(slots=True)
class AssignJobs:
    """A message in which a primary assigns jobs to the receiving worker.

    Attributes:
        more: Whether the primary has more ready jobs to assign.
        after_index: If 0, the worker can start the jobs immediately. Otherwise the worker is also a backup of the
            shard, and must first store the log entry with this index.
        pool: The worker's slot pool for these jobs. Flow control is separate for each pool, so the other messages that
            state or request a window also name their pool.
        is_steady: Unused. The field keeps its place on the wire.
        omits_params: Whether the worker must read empty arguments from its replica of the shard.
        offered_total: That of the last offer that the primary has received. Later offers stay open. 0 ends all offers.
    """

    shard_id: ShardId
    batches: list[AssignmentBatch]
    more: bool
    after_index: int = 0
    pool: str = ""
    is_steady: bool = False
    omits_params: bool = False
    offered_total: int = 0

    @property
    def runs(self) -> list[Run]:
        """The assigned jobs as `Run` objects, in the order in which the worker must start them."""
        runs: list[Run] = []
        for batch in self.batches:
            runs += batch.runs(self.pool)
        return runs


@dataclass(slots=True)
class RunsStarted:
    """A message in which a worker tells the primary that these jobs have started or made progress.

    The primary uses this information only for display to users.

    Attributes:
        progress: The progress of the first jobs in `jobs`; empty if the message reports no progress.
        elapsed_ms: How long each job has been running. Set only if the worker repeats its report, because the shard has
            moved or was not served.
    """

    shard_id: ShardId
    jobs: list[JobId]
    progress: list[ProgressReport] = field(default_factory=list[ProgressReport])
    elapsed_ms: list[int] = field(default_factory=list[int])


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
    pool: str = ""


@dataclass(slots=True)
class ReturnJobs:
    """A message in which a worker gives jobs that it has not started back to the primary.

    The worker sends this message if it has no free capacity, if it no longer has the code of the jobs' task, or if
    prefetched jobs have waited too long for a slot.

    Attributes:
        window: The maximum number of jobs that the primary is allowed to assign to the worker at one time. None means
            the number of jobs that the worker can run at once.
        check_index: That of the `CheckAssignments` to which this message replies, or None.
    """

    shard_id: ShardId
    jobs: list[JobId]
    window: int | None
    pool: str = ""
    check_index: int | None = None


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
    """A message in which a primary notifies a worker that it will ignore the worker's results for these jobs.

    The jobs have already finished, or were assigned to another worker.
    """

    shard_id: ShardId
    jobs: list[JobId]


@dataclass(slots=True)
class CannotStop:
    """Reply to `RecallJobs`: the worker cannot stop this job, so the job keeps running."""

    shard_id: ShardId
    job: JobId


@dataclass(slots=True)
class WindowUpdate:
    """A message in which a worker limits how many jobs a primary can assign to it at one time.

    Attributes:
        window: The limit, in total for all shards of the primary. If None, the limit is the number of jobs that the
            worker can run at once.
        offered_total: If the message offers free slots, the number of slots that the pool has ever offered to this
            primary. Otherwise 0.
        full_tasks: If not None, the message only replaces the worker's `FullTasks`, and leaves the window as it is.
    """

    window: int | None
    pool: str = ""
    offered_total: int = 0
    full_tasks: list[tuple[str, int]] | None = None


@dataclass(slots=True)
class NoWork:
    """Notify a worker that this primary has no jobs to assign, so that the worker can ask another primary for jobs."""

    pool: str = ""


@dataclass(slots=True)
class WorkAvailable:
    """Notify a worker that this primary has ready jobs and has not found a worker with free capacity."""

    pool: str = ""


@dataclass(slots=True)
class CheckAssignments:
    """Ask a worker whether it still has these jobs. The primary sends this if no result has arrived for a long time.

    Attributes:
        check_index: The last index of the shard's log, which the reply repeats.
    """

    shard_id: ShardId
    jobs: list[JobId]
    check_index: int | None = None


@dataclass(slots=True)
class JobsRejected:
    """Ask the new primary of a shard to check these jobs now. The worker has refused them from an earlier primary."""

    shard_id: ShardId
    jobs: list[JobId]


@dataclass(slots=True)
class AssignmentsMissing:
    """Reply to `CheckAssignments`: the worker does not have these jobs."""

    shard_id: ShardId
    jobs: list[JobId]
    check_index: int | None = None


# --- failover and handoff ---------------------------------------------------------------------------------------------


@dataclass(slots=True)
class QueryAssignments:
    """A request that asks a member which jobs of a shard it is working on, and whether the shard has a new primary.

    This request is also called the *recovery query*. A backup sends it before it takes over from a primary that has
    died or has a blocked event loop. A primary sends it after coming back to the cluster.

    Attributes:
        next_index: The index of the first log entry that the sender lacks.
        logs: The logs for which the reply must state how many entries the member includes.
        jobs: Unused. The field keeps its place on the wire.
        copy: The sender's copy of the shard, which has the logs `logs`.
        transferred: The unfinished jobs that the sender's delayed shard has received from own shards.
        marks: The answers that the sender's held jobs await (see `answer_mark`). The reply lists them like `logs`.
        at_ms: The sender's engine clock, or 0. The erasures that precede the reply are converted to it.
    """

    ref: int
    shard_id: ShardId
    next_index: int = 0
    logs: list[int] = field(default_factory=list[int])
    jobs: list[JobId] = field(default_factory=list[JobId])
    copy: CopyInfo | None = None
    transferred: list[tuple[JobId, int, int]] = field(default_factory=list[tuple[JobId, int, int]])
    marks: list[int] = field(default_factory=list[int])
    at_ms: int = 0


@dataclass(slots=True)
class ActiveAssignment:
    """A worker's description of one job that is currently assigned to it.

    `report` is the result of the job, or None if the job has not finished.
    """

    run: Run
    started: bool
    report: RunReport | None = None


@dataclass(slots=True)
class ActiveAssignments:
    """Reply to `QueryAssignments`: the jobs of the queried shard that are assigned to the replying member.

    Attributes:
        into: The shard that now holds the jobs of the queried shard, or None if the member knows of no such shard.
        more: Whether another part of the reply follows.
        has_replica: Unused. The field keeps its place on the wire.
        has_forgotten: Whether the member's shards no longer remember all the logs that were merged into them.
        knows_primary: Whether the member remembers the queried shard's log, or has seen its primary recently.
        known_logs: A `(log id, last index)` pair for each queried log that the member includes.
        known_jobs: Unused. The field keeps its place on the wire.
        copies: The member's copies that overlap with the queried copy. Only the last part of a reply needs them.
        final_report: The report that an earlier process of the member has left in its journal.
        has_handed_off: Whether the member has handed newer state than that of the queried copy to another node.
        transferred: The transferred jobs that the queried copy must not start (see `failover/transferred.py`).
        forgotten_logs: With `has_forgotten`, the queried logs that the member may have forgotten. None means all.
        was_stalled: Whether the member has just resumed after a long stall, and so may be outdated itself.
    """

    ref: int
    assignments: list[ActiveAssignment]
    into: ShardId | None
    more: bool
    has_replica: bool = False
    has_forgotten: bool = False
    knows_primary: bool = False
    known_logs: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    known_jobs: list[JobId] = field(default_factory=list[JobId])
    copies: list[CopyInfo] | None = None
    final_report: FinalReport | None = None
    has_handed_off: bool = False
    transferred: list[tuple[JobId, int, int]] = field(default_factory=list[tuple[JobId, int, int]])
    forgotten_logs: list[int] | None = None
    was_stalled: bool = False


@dataclass(slots=True)
class ShardMoved:
    """An announcement that all jobs of the shard `shard_id`, including running jobs, now belong to the shard `into`.

    If the two ids are equal, an attempt to take over the shard was cancelled, and the shard keeps its primary.

    Attributes:
        more: Whether the new primary has yet to merge some of the shard's other jobs. The jobs that are assigned to
            workers have already been merged.
    """

    shard_id: ShardId
    into: ShardId
    more: bool = False


@dataclass(slots=True)
class TransferJobs:
    """A request to the owner to take waiting jobs, whose task now has a limit or a deduplication rule.

    Attributes:
        at_ms: The current time on the sender's clock.
    """

    chunk: Chunk
    at_ms: int


@dataclass(slots=True)
class JobsTransferred:
    """Reply to `TransferJobs`: the jobs are committed in the delayed shard, or have already finished there."""

    jobs: list[JobId]


@dataclass(slots=True)
class JobsInLine:
    """A message to the owner about forwarded jobs: whether they must wait for earlier jobs in the sender's shard."""

    jobs: list[JobId]
    must_wait: bool


@dataclass(slots=True)
class HandoffChunk:
    """A message with one piece of a shard, which the sender is transferring to the receiver.

    Attributes:
        last: Whether this is the last piece.
        at_ms: The current time on the sender's clock.
        last_index: Unused. The field keeps its place on the wire.
        replica_index: Normally 0. Any other value means that `chunk` is empty, because the receiver already has a
            replica of the shard. The receiver must use that replica, which must contain the log entry with this index.
        has_passed_gate: Whether the sender knows of no newer state of the shard, so that the receiver need not ask.
    """

    shard_id: ShardId
    chunk: Chunk
    last: bool
    at_ms: int = 0
    last_index: int = 0
    replica_index: int = 0
    has_passed_gate: bool = False


@dataclass(slots=True)
class HandoffAccepted:
    """Reply to a shard handoff: the handoff has succeeded.

    The receiving node has merged the jobs into its shard `into` and has replicated them.
    """

    shard_id: ShardId
    into: ShardId


@dataclass(slots=True)
class HandoffRefused:
    """Reply to a request to take over a shard: the replying node refuses the shard.

    A node refuses every shard after it has left the cluster. It refuses the shard of delayed jobs unless it is the
    owner.

    Attributes:
        lacks_replica: True if the reason is a different one: the request asked the node to use its own replica of the
            shard, but the node does not have that replica.
        is_outdated: True if another member may have taken the shard over since it was offered.
    """

    shard_id: ShardId
    lacks_replica: bool = False
    is_outdated: bool = False


@dataclass(slots=True)
class RequestHandoff:
    """A request to the owner to hand the delayed shard off to the sender, which has a durable disk."""

    shard_id: ShardId


@dataclass(slots=True)
class KnownLogs:
    """The ids of all logs that the sender's shard includes. Another shard that includes one of them is a duplicate."""

    shard_id: ShardId
    logs: list[int]


@dataclass(slots=True)
class OwnerAnnouncement:
    """A message that announces which member is the owner, the member that manages all delayed jobs.

    `shard_id` is the id of the shard of delayed jobs. The owner is `shard_id.primary`.
    """

    shard_id: ShardId


# --- frames -------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Rejected:
    """A reply that rejects a frame (a batch of messages) without processing it.

    A node sends this reply if the frame comes from another cluster or from an incompatible version of zhero.
    """

    reason: str


DirectMessage = (
    RequestMessage
    | Gossip
    | Rejected
    | StartReplica
    | SnapshotChunk
    | AppendEntries
    | ReplicaAck
    | IntakeRecords
    | IntakeAck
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
    | RequestHandoff
    | OwnerAnnouncement
    | TransferJobs
    | JobsTransferred
    | JobsInLine
    | KnownLogs
    | JobsRejected
)


@dataclass(slots=True)
class Relayed:
    """The reliable part of a `Frame` from `source` to `target`, which a third member passes on.

    Attributes:
        is_request: Whether `source` receives nothing from `target`, and asks it to use the same third member.
    """

    source: Incarnation
    target: Incarnation
    reliable: list[DirectMessage] = field(default_factory=list["DirectMessage"])
    first_sequence: int = 0
    ack: int = 0
    is_request: bool = False


Message = DirectMessage | Relayed

PrimaryMessage = (
    StartReplica
    | SnapshotChunk
    | AppendEntries
    | BackupList
    | DropReplica
    | AssignJobs
    | ReportsAcked
    | RecallJobs
    | RunsObsolete
    | CheckAssignments
    | OwnerAnnouncement
    | KnownLogs
)
"""The messages that only the primary of their shard may send. They pass through `failover/fencing.py`."""


@dataclass(slots=True)
class Frame:
    """A batch of all messages that one process sends to another process in one iteration of its event loop.

    Attributes:
        to: The receiver. None if the sender does not know the receiver's identity yet, or if the frame goes to all
            members.
        messages: Messages that are not retransmitted if the frame is lost.
        reliable: Messages that are retransmitted until acknowledged, and are delivered once and in order. Only members
            send such messages.
        first_sequence: The sequence number of the first message in `reliable`; 0 if that list is empty.
        ack: The sequence number of the last reliable message that has arrived in the opposite direction; 0 if none has
            arrived.
    """

    sender: Incarnation
    to: Incarnation | None
    messages: list[Message]
    reliable: list[Message] = field(default_factory=list["Message"])
    first_sequence: int = 0
    ack: int = 0
