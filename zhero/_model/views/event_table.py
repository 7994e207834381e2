"""The description of each engine event: its log level, its public kind, its log text, and whether that is rate-limited.

A text has the form `fixed phrase key=value ...`, optionally followed by a colon and an explanation. A name in braces is
a field of the event, one of the `_DERIVED` values, or a field without its suffix `_ms` as a readable duration.
"""

import logging
from collections.abc import Callable
from logging import DEBUG, ERROR, INFO, WARNING
from typing import Any, NamedTuple

from zhero._system.diagnostics.durations import format_duration
from zhero._system.diagnostics.logger import indented, printable
from zhero._system.errors import ParamsInvalid

from ..codec.values import decode
from ..cron.expressions import format_timestamp, split_zone
from ..rules.releases import why_refused
from ..rules.search import is_suspension
from ..schema import events as engine
from ..schema.constraints import LimitSpec
from ..schema.events import EngineEvent, JobFinished
from ..schema.ids import display_id
from ..schema.overrides import NO_KEY
from ..schema.queues import QUEUE_PAUSE_PREFIX
from ..schema.stored_as_jobs import WORKFLOW_TASK
from ..schema.values import Outcome, Status
from .internal_tasks import task_label
from .limits import format_rate
from .models import to_loss_view
from .queues import format_where
from .reasons import ENDLESS_MS
from .redaction import safe_repr

SEEDS_SHOWN_COUNT = 5
"""The maximum number of seed addresses in a log line."""


class Entry(NamedTuple):
    """One case of an event. The first entry that applies describes the event.

    Attributes:
        public: The subject and the kind of the public event, such as "member.died". Empty if it is only logged.
        detail: The `detail` of the public event.
        when: The name of a value that must be true for the entry to apply.
    """

    event: type
    level: int
    public: str = ""
    detail: str = ""
    when: str = ""


_UNLIMITED = {
    Entry(engine.JobQueued, INFO, "job.queued"): "job queued task={label} id={id} run_in={run_in}",
    Entry(engine.JobMerged, INFO, "job.merged"): "job merged task={label} id={id} arguments={arguments}",
    Entry(engine.JobStarted, INFO, "job.started"): "job started task={label} id={id} attempt={attempt}",
    Entry(engine.JobFinished, ERROR, "job.{outcome}", when="is_error"): (
        "job failed task={label} id={id}{run_fields}{status_field}{error_field}"
    ),
    Entry(engine.JobFinished, INFO, "job.{outcome}"): ("job {outcome} task={label} id={id}{run_fields}"),
    Entry(engine.JobRetried, INFO, "job.suspended", when="is_suspended"): (
        "job suspended task={label} id={id} attempt={attempt}{run_in_field}: {failure.message}"
    ),
    Entry(engine.JobRetried, INFO, "job.snoozed", when="snoozed"): (
        "job snoozed task={label} id={id} attempt={attempt} run_in={run_in}{error_field}"
    ),
    Entry(engine.JobRetried, WARNING, "job.retried"): (
        "job will retry task={label} id={id} attempt={attempt} run_in={run_in}{error_field}"
    ),
    Entry(engine.JobInterrupted, INFO, "job.interrupted"): (
        "job interrupted task={label} id={id} attempt={attempt} node={worker} cause={cause.value}"
    ),
    Entry(engine.ResultsEvicted, WARNING): (
        "results evicted count={count} bytes={size_bytes}: the node has reached max_bytes, so the oldest results were "
        "deleted before their result_ttl had passed"
    ),
    Entry(engine.ReportIgnored, DEBUG): "stale result ignored id={id} attempt={attempt}",
    Entry(engine.SeedsSilent, INFO, when="remaining_ms"): (
        "waiting for seeds {seed_fields} solo_in={remaining}: calls wait until this node has joined or "
        "`solo_after` has passed"
    ),
    Entry(engine.SeedsSilent, WARNING): (
        "starting a new cluster although seeds have not answered {seed_fields}: if a cluster runs there, the two will "
        "merge when they meet. Check that this node and the seeds can connect to each other, and that the names in "
        "`join` include nodes that are not ready"
    ),
    Entry(engine.PeerUnreachable, INFO, when="is_over"): "node is reachable now {node}",
    Entry(engine.PeerUnreachable, ERROR): (
        "node cannot be reached {node} endpoint={member.endpoint} waited={waited}: it connects to this node but "
        "receives no reply, so it gets no jobs and works as a separate cluster. Allow connections to its ports, or "
        "correct its `bind` or `advertise` setting"
    ),
    Entry(engine.PeerUnresponsive, INFO, "member.responsive", "{waited_ms} ms", when="is_over"): (
        "member responds again {node}"
    ),
    Entry(engine.PeerUnresponsive, WARNING, "member.unresponsive", "{waited_ms} ms"): (
        "member unresponsive {node} endpoint={member.endpoint} waited={waited}: it sends heartbeats but answers "
        "no requests; check that both nodes can reach each other's port, or restart that member"
    ),
    Entry(engine.IdentityTaken, ERROR, "node.identity_taken", "{other.name} at {other.endpoint}"): (
        "node id in use by another process {node} endpoint={other.endpoint}: this node must stop"
    ),
    Entry(engine.AtMostOnceJobsHeld, WARNING, "node.doubtful"): (
        "at-most-once jobs held jobs={jobs}: another node may have started these jobs while this node was down; decide "
        "with `zhero retry` or `zhero discard` (ID or --held)"
    ),
    Entry(engine.ShardLost, WARNING, "node.shard_awaits_journal", "{loss.name}", when="awaits_journal"): (
        "shard waits for journal {loss_text}"
    ),
    Entry(engine.ShardLost, ERROR, "node.shard_lost", "{loss.name}"): "shard lost {loss_text}",
    Entry(engine.Recovered, INFO, "node.recovered"): "journal recovered jobs={jobs} replicas={replicas}",
    Entry(engine.DiskFull, INFO, "node.disk_has_room", when="is_over"): "journal writable again: new jobs are accepted",
    Entry(engine.DiskFull, ERROR, "node.disk_full"): (
        "journal disk full: new jobs are refused and running jobs continue; free space or raise the disk quota"
    ),
    Entry(engine.DiskFailed, INFO, "node.disk_repaired", when="is_over"): (
        "journal written again: new jobs are accepted"
    ),
    Entry(engine.DiskFailed, ERROR, "node.disk_failed", "{reason}"): (
        "journal failed: {reason}; new jobs are refused until the disk works again"
    ),
    Entry(engine.AwaitingSuccessor, WARNING): (
        "waiting for a successor jobs={jobs} stops_in={remaining}: no other node can take these jobs and "
        "schedules yet, and this node's disk may not outlive it"
    ),
    Entry(engine.DrainExtended, WARNING): (
        "waiting for jobs that cannot restart jobs={jobs} task={label}: the node stops when they have finished; "
        "set drain_timeout to limit this wait"
    ),
    Entry(engine.JobsLeftBehind, WARNING): (
        "node stopped without a successor jobs={jobs}: these jobs and schedules exist only in its journal, and are "
        "lost if its disk is. If the disk outlives the node, set durable_disk = true"
    ),
    Entry(engine.Degraded, WARNING, "node.degraded", when="jobs"): (
        "jobs under-replicated jobs={jobs}: they have fewer backups than configured, or all their copies are on one "
        "host or in one zone"
    ),
    Entry(engine.Degraded, INFO, "node.degraded"): "replication restored: no job is under-replicated",
    # Each change follows from a call, and the log must show all of them.
    Entry(engine.LimitOverridden, INFO, when="has_expired"): "limit override expired {override_target}",
    Entry(engine.LimitOverridden, INFO, when="is_reset"): "limit override reset {override_target}",
    Entry(engine.LimitOverridden, INFO): "limit override set {override_target}{override_values}",
}
# A faulty peer can cause any number of these events.
_RATE_LIMITED = {
    Entry(engine.TaskScheduled, INFO, "task.scheduled", "next in {run_in_ms} ms"): (
        "task scheduled task={task} next_in={run_in}{cron_fields}"
    ),
    Entry(engine.TaskUnscheduled, INFO, "task.unscheduled", "{reason}"): "task unscheduled task={task} reason={reason}",
    Entry(engine.OccurrenceSkipped, WARNING, "task.left_out", "{due}: {reason}"): (
        "scheduled run skipped task={task} due={due}: {reason}"
    ),
    Entry(engine.TaskPaused, INFO, "task.resumed", "{filter}", when="is_lifted"): "{paused} resumed {pause_fields}",
    Entry(engine.TaskPaused, WARNING, "task.paused", "{filter}", when="limit"): (
        "limit paused {pause_fields} ends_in={ends_in}: a job raised TooMany"
    ),
    Entry(engine.TaskPaused, WARNING, "task.paused", "{filter}", when="ends_in_ms"): (
        "{paused} paused {pause_fields} since={since} ends_in={ends_in}: its jobs wait"
    ),
    Entry(engine.TaskPaused, WARNING, "task.paused", "{filter}"): (
        "{paused} paused {pause_fields} since={since}: its jobs wait until the {paused} is resumed"
    ),
    Entry(engine.TaskMissing, WARNING, "task.missing", "{waiting} jobs wait"): (
        "task missing task={task} waiting={waiting}: no member has the function of these jobs, so they cannot start"
    ),
    Entry(
        engine.QueueUnserved, WARNING, "task.missing", "{waiting} jobs wait in the queue {queue}, which no node serves"
    ): (
        "queue not served queue={queue} task={task} waiting={waiting}: no node with this task serves the queue, so its "
        "jobs cannot start. Add the queue to a node's `queues`"
    ),
    Entry(engine.TaskMixed, WARNING, "task.mixed", "{others} members define the task differently"): (
        "task definitions differ task={task} differing_members={others}: the definition with the highest `version` is "
        "used{functions_advice}"
    ),
    Entry(engine.PeerJoined, INFO, "member.joined", "number {join_number}"): (
        "member joined {node} join_number={join_number} endpoint={member.endpoint}"
    ),
    Entry(engine.PeerSuspected, INFO, "member.suspected", "dead in {dead_in_ms} ms"): (
        "member suspected {node} dead_in={dead_in}"
    ),
    Entry(engine.SuspicionCleared, INFO, "member.refuted"): "suspicion cleared {node}",
    Entry(engine.PeerDied, WARNING, "member.died", "{cause.value}"): "member declared dead {node} cause={cause.value}",
    Entry(engine.PeerLeft, INFO, "member.left"): "member left {node}",
    # The lagging member logs the warning itself, and names the job that blocks its loop.
    Entry(engine.PeerLagging, INFO, "member.lagging", "{age_ms} ms", when="lagging"): (
        "member lagging {node} delay={age}: its event loop is blocked or overloaded"
    ),
    Entry(engine.PeerLagging, INFO, "member.recovered"): "member no longer lagging {node}",
    Entry(engine.PeerOutdated, ERROR, "member.outdated", "{member.version}", when="is_fatal"): (
        "cannot join the cluster {node} {outdated_text}"
    ),
    Entry(engine.PeerOutdated, ERROR, "member.outdated", "{member.version}"): "peer refused {node} {outdated_text}",
    Entry(engine.MessagesUnread, WARNING): (
        "job ended with unread messages id={id} messages={names} count={count} kept_as_failed_jobs={kept}"
    ),
    Entry(engine.PeerMisbehaved, WARNING): "peer message rejected node_id={peer_id}: {detail}",
    Entry(engine.OwnerChanged, INFO, "member.owner_changed", "epoch {epoch}, this node", when="is_self"): (
        "owner elected {node} term={epoch}: this node"
    ),
    Entry(engine.OwnerChanged, INFO, "member.owner_changed", "epoch {epoch}"): "owner elected {node} term={epoch}",
    Entry(engine.Joined, INFO, "node.joined", "number {join_number}, {others} others"): (
        "joined cluster join_number={join_number} peers={others}"
    ),
    Entry(engine.ProcessPaused, WARNING, "node.paused", "{duration_ms} ms"): (
        "node stalled duration={duration}: this node starts no jobs until its peers confirm that it is still a member"
    ),
    Entry(engine.MembershipConfirmed, INFO, "node.confirmed", when="is_alone"): "membership confirmed: no peer is left",
    Entry(engine.MembershipConfirmed, INFO, "node.confirmed"): "membership confirmed: the peers have replied",
    Entry(engine.NodeNotReady, INFO, "node.not_ready", "{reason}"): "this node starts no jobs yet, because {reason}",
    Entry(engine.MajorityLost, WARNING, "node.majority_lost", "{reason}"): (
        "majority lost: {reason}; this node neither starts nor accepts jobs, but running jobs continue"
    ),
    Entry(engine.MajorityRegained, INFO, "node.majority_found"): (
        "majority restored: this node starts and accepts jobs again"
    ),
    Entry(engine.Rejoined, WARNING, "node.reborn", "life {incarnation.rejoin_count}"): (
        "rejoining cluster incarnation={incarnation.rejoin_count}: peers had declared this node dead"
    ),
    Entry(engine.TakeoverCompleted, INFO, "node.took_over", "{name}"): "failover complete from={name} jobs={jobs}",
    Entry(engine.UnconfirmedRunsHeld, WARNING, "node.doubtful", "{name}"): (
        "jobs held jobs={jobs} from={name}: these at-most-once jobs may already have started on the lost node; "
        "they wait until that node returns, or until you run `zhero retry ID` or `zhero cancel ID`"
    ),
    Entry(engine.JobsHeld, WARNING, "node.doubtful", "{name}"): (
        "jobs held jobs={jobs} from={name}: {reason}, so these jobs may already have run; start the node that has "
        "their newer state, or decide with `zhero retry` or `zhero discard` (ID or --held)"
    ),
}


def _member(event: object) -> Any:
    """Return the `MemberInfo` of the member that an event is about."""
    return next(getattr(event, name) for name in ("member", "owner", "other") if hasattr(event, name))


def _run_fields(event: engine.JobFinished) -> str:
    return "" if event.task == WORKFLOW_TASK else f" attempt={event.attempt} ran={format_duration(event.ran_ms)}"


def _paused(event: engine.TaskPaused) -> str:
    return "limit" if event.limit else "queue" if event.task.startswith(QUEUE_PAUSE_PREFIX) else "task"


def _pause_fields(event: engine.TaskPaused) -> str:
    where_field = f" where={where!r}" if (where := format_where(event.task, event.where)) else ""
    if event.limit:
        return f"limit={event.limit!r} task={event.task}{where_field}"
    return f"{_paused(event)}={event.task.removeprefix(QUEUE_PAUSE_PREFIX)}{where_field}"


def _override_target(event: engine.LimitOverridden) -> str:
    override = event.override
    if override.key == NO_KEY:
        return f"limit={override.name!r}"
    try:
        return f"limit={override.name!r} key={safe_repr(decode(override.key))}"
    except ParamsInvalid:
        return f"limit={override.name!r} key={override.key!r}"


def _override_values(event: engine.LimitOverridden) -> str:
    override = event.override
    values = {
        "running": override.running,
        "rate": format_rate(LimitSpec("", starts=override.starts, per_ms=override.per_ms)),
        "burst": override.burst,
        "ends_in": event.ends_in_ms and format_duration(event.ends_in_ms),
    }
    return "".join(f" {name}={value}" for name, value in values.items() if value)


def _cron_fields(event: engine.TaskScheduled) -> str:
    return event.cron and f" next={format_timestamp(event.next_at_ms, split_zone(event.cron)[1])} cron={event.cron!r}"


def _functions_advice(event: engine.TaskMixed) -> str:
    if not event.functions:
        return ""
    return (
        f"; the task name refers to the functions {' and '.join(event.functions)}. If these functions belong to "
        "separate programs, give each program its own cluster (ZHERO_CLUSTER)"
    )


def _loss_text(event: engine.ShardLost) -> str:
    loss = event.loss
    fields = f"node={loss.name} node_id={loss.member.node.hex()[:8]} shard={loss.shard_id.name}"
    return f"{fields} jobs={'unknown' if loss.jobs is None else loss.jobs}: {to_loss_view(loss).explanation}"


_DERIVED: dict[str, Callable[[Any], object]] = {
    "id": lambda event: display_id(event.job, getattr(event, "key", "")),
    "label": lambda event: task_label(event.task),
    "run_fields": _run_fields,
    "arguments": lambda event: "replaced" if event.replaced else "unchanged",
    "outcome": lambda event: Outcome(event.status, failure=event.failure).status_name,
    "is_error": lambda event: event.status not in (Status.SUCCEEDED, Status.CANCELLED, Status.SKIPPED),
    "error_field": lambda event: f" error={event.failure.kind}: {event.failure.message}" if event.failure else "",
    "status_field": lambda event: "" if event.status is Status.FAILED else f" status={event.status.value}",
    "worker": lambda event: event.node or "unknown",
    "is_suspended": lambda event: is_suspension(event.failure),
    "run_in_field": lambda event: f" run_in={format_duration(event.run_in_ms)}" if event.run_in_ms < ENDLESS_MS else "",
    "due": lambda event: format_timestamp(event.scheduled_at_ms),
    "cron_fields": _cron_fields,
    "paused": _paused,
    "pause_fields": _pause_fields,
    "is_reset": lambda event: event.override.is_reset,
    "override_target": _override_target,
    "override_values": _override_values,
    "filter": lambda event: format_where(event.task, event.where),
    "functions_advice": _functions_advice,
    "member": _member,
    # The line also has the member's id, because names need not be unique.
    "node": lambda event: f"node={_member(event).name} node_id={_member(event).incarnation.node.hex()[:8]}",
    "peer_id": lambda event: event.peer.node.hex()[:8],
    "outdated_text": lambda event: (
        f"endpoint={event.member.endpoint}: that node runs {why_refused(event.member.version)}"
    ),
    "seed_fields": lambda event: f"count={len(event.seeds)} seeds={','.join(event.seeds[:SEEDS_SHOWN_COUNT])}",
    "awaits_journal": lambda event: event.loss.awaits_journal,
    "loss_text": _loss_text,
}
TEXTS = _UNLIMITED | _RATE_LIMITED
RATE_LIMITED_EVENTS = {entry.event for entry in _RATE_LIMITED}
_ENTRIES = {event: [entry for entry in TEXTS if entry.event is event] for event, *_ in TEXTS}


class Description:
    """An event with its entry. `text.format_map(description)` fills in a text of the table."""

    def __init__(self, event: engine.EngineEvent) -> None:
        self.event = event
        self.entry = next(entry for entry in _ENTRIES[type(event)] if not entry.when or self[entry.when])

    def __getitem__(self, name: str) -> Any:
        if name in _DERIVED:
            return _DERIVED[name](self.event)
        if hasattr(self.event, name):
            return getattr(self.event, name)
        return format_duration(getattr(self.event, f"{name}_ms"))


# --- log --------------------------------------------------------------------------------------------------------------
# Formatting of the engine's events as log lines, for both the node and the simulator.
#
# A line begins with `·` for a routine event, and with `!` for an event that needs an operator's attention.

UNTRUSTED_MAX_LENGTH = 200
"""The maximum number of characters of untrusted text in a log line."""


def sanitize_untrusted(text: str) -> str:
    """Escape and truncate text from an untrusted source, so that it is safe to log."""
    escaped = printable(text[:UNTRUSTED_MAX_LENGTH])
    is_whole = max(len(text), len(escaped)) <= UNTRUSTED_MAX_LENGTH
    return escaped if is_whole else escaped[:UNTRUSTED_MAX_LENGTH] + "..."


def format_event(event: EngineEvent) -> tuple[int, str] | None:
    """Return the `logging` level and the log text for an event, or None if the event is not logged.

    The text is one line in which control characters are escaped. For a failed job, an indented traceback may follow.
    """
    description = Description(event)
    level = description.entry.level
    is_routine = level < logging.WARNING
    if is_routine and not getattr(event, "announce", True):  # Such a task logs only failures and retries.
        return None
    text = ("· " if is_routine else "! ") + printable(TEXTS[description.entry].format_map(description))
    if not is_routine and isinstance(event, JobFinished) and event.failure is not None and event.failure.traceback:
        # Indent the traceback, so that none of its lines can be mistaken for a separate log line.
        text += "\n" + indented(event.failure.traceback.rstrip())
    return level, text
