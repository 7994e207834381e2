"""Limits and timing parameters, with their units.

`Limits` bounds the memory of an engine: every container in the core is bounded by one of its fields or by a constant.
`Profile` holds the timing of failure detection.
"""

from __future__ import annotations

from zhero._system.lazy_dataclass import dataclass

MIB = 1024 * 1024
_ENCODING_BYTES = 4 * 1024
"""Room for the parameter names and length fields, so that a value of exactly 16 MiB or 128 MiB fits."""
PAYLOAD_MAX_BYTES = 128 * MIB + _ENCODING_BYTES
"""The highest value of the `max_payload` setting. Every node can receive and store a payload of this size."""
CUSTOM_ID_BYTES = 200
"""The approximate memory that a remembered id takes."""
SOLO_AFTER_MS = 5_000
"""How long a node waits by default for its known peers to respond before it starts to work alone."""
JOIN_TIMEOUT_MS = 30_000
"""How long a node with `join` waits by default for its seeds. A DNS cache commonly keeps an answer this long."""
SUCCESSOR_WAIT_MS = 20_000
"""The default time for which the last member delays its shutdown, so that a new member can join and take its jobs."""


@dataclass(frozen=True, slots=True)
class Limits:
    """The resource limits and durability settings of one engine.

    Attributes:
        jobs_max: The maximum number of unfinished and failed jobs. An enqueue call raises `QueueFull` if it would
            exceed this limit, or if more than `FULL_PERCENT` of it is used. Retries and periodic tasks are exempt.
        jobs_max_bytes: The maximum total size of the jobs, workflows, results and failed jobs. For unfinished and
            failed jobs it is enforced like `jobs_max`. Results are evicted.
        payload_max_bytes: The maximum size of one job's encoded arguments, and of its result.
        batch_max_count: The maximum number of jobs in one `enqueue_many` call.
        results_max_count: How many results each shard stores. The oldest result is evicted first.
        failed_runs_max_count: How many failed runs of one schedule a shard keeps. The oldest is deleted first.
        ids_max_count: How many ids of zhero's own each shard remembers (see `shard/other_ids.py`). The oldest id is
            evicted first.
        id_ttl_ms: How long a custom id is remembered after its job has finished.
        waiters_max_count: How many callers may wait for results. Further callers are refused.
        answer_max_bytes: The maximum size of one part of a job listing. A longer listing is sent in several parts.
        backups: How many other members store a replica of each shard, if the cluster has enough members.
        wait_for_replica: Whether an enqueue call waits for the backups even if they share this node's data directory.
        requests_syncs: Whether the journal syncs on request, so that a confirmed change survives a power failure of
            this host (see `replication/log.py`). If false, it syncs either every write or none.
        accept_timeout_ms: How long an enqueue call waits for replication.
        solo_after_ms: How long a node waits for unresponsive peers before it works alone.
        join_timeout_ms: How long a starting node waits for silent seeds before it founds a cluster. None if the node
            has no `join` setting.
        join_call_wait_ms: How long a call may wait for `join_timeout_ms` to pass, or None for no limit.
        crash_delay_ms: How long a job waits before it runs again, after two members have died while running it.
        repeated_params_bytes: The size above which a job's arguments are not sent again to a worker that has them in
            its replica.
        warm_up_count: The number of closely spaced enqueues, in different milliseconds, after which the load counts as
            steady (see `pacing.py`). A shorter burst is not delayed.
        at_once_count: The maximum number of jobs and results in a shard that is transferred in one step. A larger shard
            is transferred in chunks.
        chunk_bytes: The approximate size of one chunk of a shard transfer. The default holds a few hundred jobs.
        keeps_ready_jobs: Whether even the node of a script leaves its ready jobs in the journal when it stops.
        successor_wait_ms: How long the last member delays its shutdown, so that a new member can join and take its
            jobs. The delay applies only if the jobs would otherwise be lost.
        majority: Whether only the larger side of a network partition may accept and start jobs.
        quorum: How many members must be reachable if `majority` is set. 0 means more than half of the members.
        is_development: Whether the node runs in a development server, which restarts soon after it has stopped, and
            which may be killed during its shutdown.
    """

    jobs_max: int = 2_000_000
    jobs_max_bytes: int = 1024 * MIB
    payload_max_bytes: int = 16 * MIB + _ENCODING_BYTES
    batch_max_count: int = 100_000
    results_max_count: int = 100_000
    failed_runs_max_count: int = 1_000
    ids_max_count: int = 1_000_000
    id_ttl_ms: int = 24 * 3600 * 1000
    waiters_max_count: int = 1_000_000
    answer_max_bytes: int = 256 * 1024
    backups: int = 1
    wait_for_replica: bool = False
    requests_syncs: bool = False
    accept_timeout_ms: int = 10_000
    solo_after_ms: int = SOLO_AFTER_MS
    join_timeout_ms: int | None = None
    join_call_wait_ms: int | None = None
    crash_delay_ms: int = 30_000
    repeated_params_bytes: int = 16 * 1024
    warm_up_count: int = 8
    at_once_count: int = 500
    chunk_bytes: int = 16 * 1024
    keeps_ready_jobs: bool = True
    # The wait covers a web server reload, which stops the old processes and starts new ones at the same time.
    successor_wait_ms: int = SUCCESSOR_WAIT_MS
    majority: bool = False
    quorum: int = 0
    is_development: bool = False

    @property
    def custom_ids_max_count(self) -> int:
        """The number of remembered custom ids from which a shard refuses jobs with further ones."""
        return max(self.ids_max_count, self.jobs_max_bytes // CUSTOM_ID_BYTES)


@dataclass(frozen=True, slots=True)
class Profile:
    """The timing of failure detection. `PROFILES` has one profile for each kind of network.

    Attributes:
        heartbeat_ms: The interval between heartbeats.
        silence_ms: A member that sends nothing for this long is pinged, directly and through other members.
        ping_ms: A member that does not answer a ping within this time is suspected to be dead.
        suspicion_ms: The base time after which a suspected member is declared dead. With more than ten members, the
            time is multiplied by log10 of the member count.
        suspicion_max: The factor by which that time grows if no second member confirms the suspicion.
        lag_ms: A member whose event loop is blocked for longer than this is reported as lagging, and gets no new jobs.
        pause_ms: If this node's own event loop stalls for this long, the node asks its peers whether it is still a
            member.
        retry_ms: The approximate interval between attempts to contact dead members and seed addresses.
        sync_ms: How long the member lists of two nodes may differ before the nodes exchange their lists.
        resend_ms: A reliable message is retransmitted if it is not acknowledged within this time.
        answer_ms: How long a cluster-wide query waits for answers.
        refused_ms: After a member has refused a connection, how long this node waits for a second node to confirm the
            refusal.
    """

    # The rules follow SWIM (Das et al. 2002) and Lifeguard (arXiv 1707.00788), with values close to those of
    # hashicorp/memberlist. Heartbeats from every member to every other member replace SWIM's random probes.
    heartbeat_ms: int = 500
    silence_ms: int = 2_000
    ping_ms: int = 500
    suspicion_ms: int = 4_000
    suspicion_max: int = 6
    lag_ms: int = 1_000
    pause_ms: int = 2_000
    retry_ms: int = 30_000
    sync_ms: int = 700
    resend_ms: int = 1_000
    answer_ms: int = 2_000
    refused_ms: int = 300


PROFILES: dict[str, Profile] = {
    "lan": Profile(),
    "fast": Profile(
        heartbeat_ms=200, silence_ms=800, ping_ms=250, suspicion_ms=1_500, retry_ms=5_000, sync_ms=300, resend_ms=400
    ),
    "wan": Profile(
        silence_ms=5_000, ping_ms=2_000, suspicion_ms=15_000, resend_ms=3_000, answer_ms=5_000, refused_ms=1_000
    ),
}

DISK_USE_FACTOR = 4
"""The disk space that a journal needs, as a multiple of its contents.

A node that restarts during a handoff can have three copies of a job: in its own shard, in its replica of the
successor's shard, and in the new replica that will replace that one. The rest is for the write-ahead log and for the
partly used pages of the database.
"""
FAILED_DISK_PERCENT = 101
"""What a node reports as its use if its disk has failed: it is the last choice, but has memory for its replicas."""
STALLED_DISK_PERCENT = 102
"""What a node reports as its use if its journal stores nothing, and it has no room for replicas either."""
MANY_FAILED_PERCENT = 10
"""The share of a node's capacity from which its failed jobs are reported as a problem."""
FULL_PERCENT = 95
"""The usage of a node's job storage, in percent, above which the node counts as full.

A full primary refuses new jobs, and a full backup is replaced by another member.
"""
SPARE_CAPACITY_PERCENT = 75
"""A member can replace a full backup only if the member uses at most this percentage of its own job storage."""
STUCK_AFTER_MS = 60_000
"""How long a node's event loop must be blocked before the node stops sending heartbeats.

Its peers then declare the node dead.
"""
LINK_WINDOW_COUNT = 256
"""The maximum number of unacknowledged reliable messages to one member. Further messages are queued."""
LINK_WINDOW_BYTES = 4 * MIB
"""The approximate maximum size of the unacknowledged reliable messages to one member."""
LINK_FRAME_BYTES = 256 * 1024
"""The approximate maximum size of a frame between members, unless a single message is larger."""
MEMBERS_MAX_COUNT = 2_000
"""The maximum size of the member list. Further members are not admitted."""
TOMBSTONE_MS = 24 * 3600 * 1000
"""How long members remember the incarnation of a node that has died or left."""

SUMMARY_BACKUPS_MAX_COUNT = 8
"""The maximum number of backups that a heartbeat lists for one shard. Old and new backups can overlap.

The sender omits the others, and a heartbeat with more is rejected.
"""
LOSS_TTL_MS = 24 * 3600 * 1000
"""How long the cluster's status shows a lost shard."""
LOSSES_MAX_COUNT = 100
"""The maximum number of lost shards that the cluster's status shows. The oldest is forgotten first."""

FREQUENCY_MIN_MS = 10
"""The shortest interval of a periodic task.

The limit catches a wrong unit: a user who sets 5 milliseconds probably means 5 seconds.
"""
PRIORITY_MAX = 100
BACKUPS_MAX = 2
"""The maximum number of backups of a job.

With two backups, a job survives the loss of any two members. Each additional backup slows down every enqueue call.
"""
CRON_MAX_LENGTH = 400
"""The maximum length of a cron expression, including its time zone."""
DURATION_MAX_MS = 10 * 365 * 24 * 3600 * 1000
"""The longest delay or interval: ten years."""
VERSION_MAX = 2**31 - 1
"""The highest value of a task's `version` option. It allows dates such as 20260131, and Unix timestamps in seconds."""
RUNNING_MAX_COUNT = 1_000_000
"""The highest value of a concurrency limit."""
LIMITS_MAX_COUNT = 10
"""The maximum number of concurrency limits and rate limits on one task."""
SENSITIVE_MAX_COUNT = 100
"""The maximum number of sensitive parameters of one task."""
ALIASES_MAX_COUNT = 10_000
"""The maximum number of ids of duplicates that refer to one unique job. The oldest id is forgotten first."""
UNIQUE_BY_MAX_COUNT = 100
"""The maximum number of parameters that a deduplication rule compares."""
UNIQUE_DEFAULTS_MAX_BYTES = 110_000
"""The maximum encoded size of the default values in a deduplication rule."""
UNIQUE_KEY_MAX_BYTES = 64
"""The maximum size of a deduplication key. A longer key from a member is rejected."""
CHECKPOINT_MAX_BYTES = 16 * 1024
"""The maximum encoded size of a checkpoint that is saved as a whole."""
STEP_RECORD_MAX_BYTES = MIB
"""The maximum size of a checkpoint that grows by appends, as the record of a job's durable steps does."""
MESSAGE_MAX_BYTES = 64 * 1024
"""The maximum encoded size of a message's value, and of the arguments of the job that it can start."""
UNREAD_MAX_COUNT = 10_000
"""How many unread messages with one name a job can have."""
MAILBOX_MAX_BYTES = 32 * MIB
"""The size from which a mailbox accepts no further message. It is always sent and stored as a whole."""
CHILD_RESULT_MAX_BYTES = 256 * 1024
"""The maximum encoded size of a result that a parent saves."""
CHILD_TRACEBACK_MAX_LENGTH = 2_000
"""How much of the end of a child's traceback its parent saves."""
CHILD_RESULT_TTL_MS = 7 * 24 * 3600 * 1000
"""The shortest `result_ttl` of a child. A copy of its parent that was out of reach at its end may still need it."""
CONTINUE_MAX_BYTES = 256 * 1024
"""The maximum encoded size of the arguments with which a job starts afresh."""
OUTPUT_MAX_BYTES = MIB
"""The maximum encoded size of the parts that a job emits. Later parts are dropped."""
OUTPUT_MAX_COUNT = 200_000
"""The maximum number of those parts. Each takes about 100 bytes of memory beside its value."""
PROGRESS_TEXT_MAX_LENGTH = 200
"""The maximum length of the text in a progress report. A longer text is truncated."""
ERROR_MESSAGE_MAX_LENGTH = 4 * 1024
"""The maximum length of an exception's message, in characters. A longer message is truncated."""
PAUSES_MAX_COUNT = 1_000
"""The maximum number of pause rules in a cluster. A pause rule keeps jobs of a task from starting.

After the jobs are resumed, the rule counts towards this limit for one more day.
"""
SHAPE_MAX_BYTES = 2_000
"""The maximum size of `TaskSpec.shape`."""
PAUSE_PARAMS_MAX_BYTES = 1_000
"""The maximum encoded size of the argument values that select which jobs to pause."""
OVERRIDES_MAX_COUNT = 50_000
"""The number of active overrides of limits at which a node refuses to set a further one."""
OVERRIDE_KEY_MAX_BYTES = 256
"""The maximum encoded size of the key of an override."""
OVERRIDES_PAGE_COUNT = 500
"""The maximum number of overrides in one message or answer."""
TASKS_MAX_COUNT = 10_000
"""The maximum number of task definitions that a node accepts from one member."""
NUMBER_MAX = 2**48 - 1
"""The highest count or timestamp (in ms) that a node accepts from a peer."""
NAME_MAX_LENGTH = 200
"""The maximum length of the name of a task, a node or a cluster."""
EARLIER_NAMES_MAX_COUNT = 10
"""The maximum number of names in the task option `renamed_from`."""
KEY_MAX_LENGTH = 200
"""The maximum length of a custom job id that is stored as text for display. Longer ids work, but are not displayed."""
STEPS_MAX_COUNT = 10_000
"""The maximum number of steps in a workflow.

A step can run one job for each item of a list. This limit also applies to the length of that list.
"""
ADDED_HEADERS_MAX_BYTES = 1024
"""The room for the carried headers that a primary adds to those of a call: a salt, and that of a cleanup job."""
CARRIED_MAX_BYTES = 4 * 1024
"""The maximum total size of the name-value headers, such as a trace context, that are stored with a job."""
MEMBER_TEXT_MAX_LENGTH = 400
"""The maximum length of a member's name, version and endpoints. A host name has at most 253 characters."""

FRAME_MAX_BYTES = 2 * MIB
"""The maximum size of a frame. libzmq closes a connection that sends a larger one.

Large values are therefore sent in chunks, and a client's request that is still too large is refused.
"""
LARGE_BYTES = MIB
"""The size above which a payload is never copied, is sent in chunks, and has its own file in the journal."""
UNPACKED_BYTES = 64 * 1024
"""The size above which a shard stores a job's arguments as they are, instead of copying them into a packed form."""
INLINE_MAX_BYTES = FRAME_MAX_BYTES - 64 * 1024
"""The size of the largest payload that fits into a frame. A larger one is sent in chunks, and a listing omits it."""
MESSAGES_MAX_COUNT = 10_000
"""The maximum number of messages in one frame. A frame with more is dropped with `WireInvalid`."""
CLIENTS_MAX_COUNT = 1_024
"""How many client connections a node remembers for its replies. The least recently active client is forgotten first."""
DRAIN_TURN_MS = 5
"""How long the runtime reads incoming frames before it yields to the event loop, unless it has fallen behind."""
DRAIN_TURN_MAX_MS = 50
"""The limit to which that time grows while a backlog of frames lasts."""
BLOCKED_WARN_MS = 1_000
"""How long the event loop must be blocked before the node logs a warning with the name of the blocking job."""

CLUSTER_PATTERN = rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{NAME_MAX_LENGTH - 1}}}"
"""The pattern of valid cluster names, which are also used as file names."""
ENTRY_MAX_BYTES = 64 * 1024
"""The maximum size of the file that announces a node to other nodes on the same host. Larger files are skipped."""
ENTRIES_MAX_COUNT = 10_000
"""The maximum number of files to read when a node looks for other nodes on the same host. The rest are skipped."""

PORT_COUNT = 32
"""The default size of the port range of the nodes that share a `bind`. Each node needs two ports."""
