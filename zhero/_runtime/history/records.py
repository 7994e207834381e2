"""The records that the history stores and sends. The order of the fields defines the file format and the wire format.

Add a new field at the end of its record, with a default. Any other change needs a new `store.VERSION`.
"""

from __future__ import annotations

from dataclasses import field

from zhero._model.codec.records import packer
from zhero._model.rules.search import Selection
from zhero._model.schema.payloads import CarriedHeaders
from zhero._model.schema.requests import CounterShare
from zhero._model.schema.tags import Tags
from zhero._model.schema.values import Failure, Scope
from zhero._model.schema.workflows import StepSpec
from zhero._system.lazy_dataclass import dataclass

POSITION_SHIFT = 10
"""The number of low bits in a position. They distinguish the rows that end in the same microsecond."""
LAST_POSITION = (1 << 63) - 1
REPLY_MAX_BYTES = 256 * 1024
"""The size at which a store ends a reply or a handover batch. The remaining rows follow in further requests."""
SUSPENSION_MARK = b"\0"
"""The `Row.fields` of a suspended or continued attempt, by which SQL tells it from a failed one, which has none."""
CLEANUP_OF_LABEL = "zhero-cleanup-of"
"""The name of the item of `Details.labels` with the id of the cancelled job whose cleanup a job has run."""


def position_at(at_us: int) -> int:
    """Return the lowest position of a row that ends at this time."""
    return min(max(0, at_us) << POSITION_SHIFT, LAST_POSITION)


@dataclass(slots=True)
class Row:
    """An attempt, the ending of a job, or both. Text fields are empty if they do not apply.

    Attributes:
        position: The end time in microseconds since the epoch, followed by `POSITION_SHIFT` bits of a hash. It orders
            and identifies the rows of all nodes.
        job: The job's id, in 16 bytes.
        key: The id that the application chose.
        status: The job's final status. Empty if the row describes only an attempt.
        parent: The id of the job's workflow or broadcast.
        schedule: The name of the periodic task, or "plan:" and the name of the dynamic schedule.
        expires_at_ms: In a store in memory, when the row is deleted.
        words: The case-folded task, id, error and argument values. An attempt has only its error.
        fields: For each argument, one or two 8-byte hashes of its name and value (`argument_hashes`).
        children: The ids of the jobs that the attempt has enqueued.
        details: The encoded `Details`.
    """

    position: int
    job: bytes
    key: str
    task: str
    queue: str
    status: str
    parent: bytes
    schedule: str
    expires_at_ms: int
    words: str
    fields: bytes
    children: bytes
    details: bytes

    @property
    def size(self) -> int:
        """The approximate size of the encoded row, in bytes."""
        return 500 + 4 * len(self.words) + len(self.fields) + len(self.children) + len(self.details)


@dataclass(slots=True)
class SavedStep:
    """The stored form of a `DurableStepView`. A time is 0 if the view has none."""

    number: int
    kind: str
    name: str
    outcome: str
    key: str
    tries: int
    duration_ms: int | None
    size_bytes: int
    until_ms: int
    error: str | None
    ended_at_ms: int = 0
    value: str | None = None
    error_message: str | None = None
    is_queued: bool = False
    child_id: str | None = None


@dataclass(slots=True)
class Details:
    """The part of a row that has no columns. Sensitive values are redacted.

    Attributes:
        attempt_status: The outcome of the attempt. Empty if the primary has written the row of an ending.
        duration_us: The run time, or -1 if it is unknown.
        is_cut: Whether the arguments or the result are shortened.
        is_exact: Whether `params` are the job's real arguments, neither shortened nor redacted.
        number: The number of the scheduled run of a periodic task.
        sensitive: The names of the arguments that were redacted.
        headers: The job's context. None if the job cannot run again, or if zhero 0.3.0 has written the row.
        steps: The first and the last durable steps of a finished job.
        interruption: The value of the `Interruption`, if the primary has recorded the attempt.
        is_result_omitted: Whether the job has a result other than None, which is not stored.
        saved_at_ms: For an interrupted attempt, the end of the job's last durable step, or 1 if its checkpoint has no
            time, or 0 if it has no checkpoint.
        labels: The headers with the job's tags (see `labels_of`), and `CLEANUP_OF_LABEL`.
        wall_offset_ms: Wall clock minus engine clock, which converts `enqueued_at_ms` for an erasure.
    """

    attempt: int
    tries: int
    attempt_status: str
    node: str
    enqueued_at_ms: int
    duration_us: int
    scope: Scope
    priority: int
    number: int
    params: bytes
    result: bytes
    is_cut: bool
    is_exact: bool
    failure: Failure | None
    log: list[str]
    step: StepSpec | None
    has_own_queue: bool
    sensitive: tuple[str, ...]
    headers: CarriedHeaders | None = None
    steps: tuple[SavedStep, ...] = ()
    interruption: str = ""
    is_result_omitted: bool = False
    saved_at_ms: int = 0
    labels: CarriedHeaders = ()
    wall_offset_ms: int = 0


@dataclass(slots=True)
class Period:
    """The counts of one task in the `step_s` seconds from `at_s`. `cells` is described in `counts.py`."""

    step_s: int
    at_s: int
    task: str
    cells: bytes


@dataclass(slots=True)
class Batch:
    """Data for a store, or from it. `starts` lists when nodes have started, in ms since the epoch, with their names."""

    rows: list[Row] = field(default_factory=list[Row])
    periods: list[Period] = field(default_factory=list[Period])
    starts: list[tuple[int, str]] = field(default_factory=list[tuple[int, str]])

    def __bool__(self) -> bool:
        return bool(self.rows or self.periods or self.starts)


@dataclass(slots=True)
class Search:
    """A request for finished jobs, newest first. Empty fields match every job.

    Attributes:
        first: The lowest position to return.
        before: The position above the highest one to return.
        text: The case-folded search text.
        fields: The hashes of the required arguments.
        parent: The id of the workflow or broadcast. The jobs in `children` match as well.
        typed_text: The search text as it was given.
        equal_fields: For each required argument, the hashes of which a job must have one. It replaces `fields`.
        optional: The items of `equal_fields` that also match a job without the argument, by its name.
        is_brief: Whether to leave out tracebacks and log lines.
        retried: The jobs that match `text` by the error of an attempt, which another store may have. Each has the
            names of the arguments that were redacted from that error.
        tags: The tags that a job must all have. A store without `StoreInfo.knows_tags` would ignore them.
    """

    limit: int
    first: int = 0
    before: int = LAST_POSITION
    task: str = ""
    queue: str = ""
    schedule: str = ""
    statuses: list[str] = field(default_factory=list[str])
    text: str = ""
    fields: list[bytes] = field(default_factory=list[bytes])
    parent: bytes = b""
    children: list[bytes] = field(default_factory=list[bytes])
    typed_text: str = ""
    equal_fields: list[list[bytes]] = field(default_factory=list[list[bytes]])
    optional: dict[str, list[bytes]] = field(default_factory=dict[str, list[bytes]])
    is_brief: bool = False
    retried: list[tuple[bytes, tuple[str, ...]]] = field(default_factory=list[tuple[bytes, tuple[str, ...]]])
    tags: Tags = ()


@dataclass(slots=True)
class Find:
    """A request for all rows of the jobs with this id or this application-chosen id, newest first."""

    job: bytes
    key: str
    before: int = LAST_POSITION


@dataclass(slots=True)
class LastRuns:
    """A request for the newest job of each schedule whose name sorts after `after`, among the jobs with `tags`."""

    after: str = ""
    tags: Tags = ()


@dataclass(slots=True)
class Children:
    """A request for the ids of the jobs that belong to `job` or that it has enqueued, in order from above `after`."""

    job: bytes
    after: bytes = b""


@dataclass(slots=True)
class Series:
    """A request for the counts of a task, or of all tasks, from `first_s` to `last_s`, oldest first."""

    step_s: int
    first_s: int
    last_s: int
    task: str = ""


@dataclass(slots=True)
class LimitQuery:
    """The name of a limit or a task, from a caller that does not have the tasks.

    Attributes:
        key: The encoded key, or empty if the caller has given none.
        text: The unparsed form of a key from a command line.
    """

    name: str
    key: bytes = b""
    text: str | None = None


@dataclass(slots=True)
class LimitMatch:
    """The limit that a caller means.

    Attributes:
        name, key: The exact name and the encoded key, as in `LimitOverride`.
        related: The limits whose overrides a listing shows. For a task, these are all its limits.
        problem: Why the limit or the key cannot be overridden, or an empty string.
    """

    name: str
    key: bytes = b""
    related: tuple[str, ...] = ()
    problem: str = ""


@dataclass(slots=True)
class Request:
    """A request to the history of a node. At most one of the fields after `store` is set.

    Without any of them, the node writes its buffers and lists its stores.

    Attributes:
        store: The id of the store to use.
        batch: Data that a stopping node hands over.
        counters: The job counters that a stopping node hands over, by task and name.
        selection: A filter to convert by the signature of its task.
        count: A search whose matches are counted by status. Only its period, task, queue, schedule and tags apply.
        limit: A name and a key to resolve by the definitions of the node's tasks.
        shares: Job counters of which the node keeps a copy, for the case that the sender dies.
    """

    store: str = ""
    search: Search | None = None
    find: Find | None = None
    last_runs: LastRuns | None = None
    series: Series | None = None
    batch: Batch | None = None
    counters: dict[str, dict[str, int]] | None = None
    selection: Selection | None = None
    count: Search | None = None
    limit: LimitQuery | None = None
    children: Children | None = None
    shares: list[CounterShare] | None = None


@dataclass(slots=True)
class StoreInfo:
    """A store that a node can read. Nodes that share a file report the same `id`.

    Attributes:
        knows_tags: Whether the node's release indexes, searches and erases rows by their tags.
    """

    id: str
    on_disk: bool
    is_empty: bool = False
    knows_tags: bool = False


@dataclass(slots=True)
class Reply:
    """The reply to a `Request`.

    Attributes:
        has_more: Whether the store has further matches, which did not fit.
        dropped: For a `Search`, the number of rows from the searched hours that were not stored.
        enqueued_by: For a `Find`, the id of the job that has enqueued the job.
        is_leaving: Whether the node is stopping, and therefore takes no data from other nodes.
        error: Why the request has failed.
        selection: The converted filter, if the node has the task.
        oldest_at_ms: For a `Search` of a file, the time of its oldest row, or 0 if it has none.
        deleted_until_ms: For a `Search` of a file, the time up to which it has deleted rows with the searched statuses.
        counts: For a `count`, the number of finished jobs by status.
        limit: The resolved limit, if the node has it.
        children: For `Children`, the ids, in 16 bytes each.
    """

    batch: Batch = field(default_factory=Batch)
    has_more: bool = False
    dropped: int = 0
    enqueued_by: str = ""
    stores: list[StoreInfo] = field(default_factory=list[StoreInfo])
    is_leaving: bool = False
    error: str = ""
    selection: Selection | None = None
    oldest_at_ms: int = 0
    deleted_until_ms: int = 0
    counts: dict[str, int] = field(default_factory=dict[str, int])
    limit: LimitMatch | None = None
    children: bytes = b""


pack_details, unpack_details = packer(Details, "Details")
pack_request, unpack_request = packer(Request, "Request")
pack_reply, unpack_reply = packer(Reply, "Reply")
