"""The list of problems that `zhero status`, `zhero doctor`, the dashboard, the metrics and `/ready` report."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict, field
from pathlib import Path
from typing import Any, Literal

from zhero._system.lazy_dataclass import dataclass

from ..schema.limits import FULL_PERCENT, MANY_FAILED_PERCENT
from .health import OverdueThreadView, StalledScheduleView
from .local_times import format_time
from .models import ClusterView, LossView, MemberView
from .outboxes import STUCK_AFTER_MS, OutboxView

Severity = Literal["error", "warning"]

KINDS: Mapping[str, tuple[Severity, bool]] = {
    # kind: (severity, blocks a restart)
    "lost_jobs": ("error", False),  # A loss stays in the status for a day, and waiting does not undo it.
    "held_jobs": ("error", True),
    "full_disk": ("error", True),
    "failed_journal": ("error", True),
    "no_majority": ("error", True),
    "unreachable_node": ("error", True),
    "no_descriptors": ("error", False),  # A restart with a higher limit is the remedy.
    "full_of_failed_jobs": ("error", False),  # A restart keeps the failed jobs.
    "missing_task": ("error", False),  # The rest of a deploy may be what adds the task or the queue.
    "unserved_queue": ("error", False),
    "possible_loss": ("warning", False),
    "awaited_journal": ("warning", True),
    "under_replicated": ("warning", True),
    "silent_node": ("warning", True),
    "suspected_node": ("warning", True),
    "lagging_node": ("warning", True),
    "slow_node": ("warning", False),
    "overdue_thread": ("warning", False),  # A restart is the remedy.
    "many_failed_jobs": ("warning", False),
    "stalled_schedule": ("warning", False),
    "stuck_outbox": ("warning", False),  # The rest of a deploy may be what adds the task.
    "orphaned_override": ("warning", False),
    "mixed_definitions": ("warning", False),  # This lasts until the last node of a deploy has restarted.
    # These two are warnings, because `zhero doctor` must not fail before the start of the node that resolves them.
    "stuck_inbox": ("warning", False),
    "unused_journal": ("warning", True),
}
"""The kinds of problems, in the order in which they are listed."""


@dataclass(frozen=True, slots=True)
class Problem:
    """A condition that needs an operator's attention.

    Attributes:
        kind: A stable name for the condition, such as "lost_jobs" or "full_disk".
        severity: "error" if jobs are lost, refused or cannot run, and otherwise "warning".
        subject: The node, task, schedule, queue, outbox or directory that has the problem, or "" for the whole cluster.
        text: What is wrong, and what to do about it.
        blocks_restart: Whether a rolling restart should wait until the problem is gone.
    """

    kind: str
    severity: Severity
    subject: str
    text: str
    blocks_restart: bool

    def to_dict(self) -> dict[str, Any]:
        """Return the problem as a JSON-compatible dict."""
        return asdict(self)


@dataclass(frozen=True, slots=True)
class StrandedJobs:
    """The jobs in this host's data directory that the cluster does not have.

    Attributes:
        inboxes: The number of enqueue calls that have waited too long, by inbox directory.
        journals: The number of jobs in each journal that no node uses. It is None or 0 if the number is unknown.
        remedies: Why no node will take the jobs in one of these directories by itself, and what to do instead.
    """

    inboxes: dict[Path, int] = field(default_factory=dict[Path, int])
    journals: dict[Path, int | None] = field(default_factory=dict[Path, int | None])
    remedies: dict[Path, str] = field(default_factory=dict[Path, str])


_Found = Iterator[tuple[str, str, str]]
"""The kind, subject and text of each problem."""


def find_problems(status: ClusterView | None, stranded: StrandedJobs | None = None) -> list[Problem]:
    """Return the problems that the cluster's status and the data directory show, errors first. Either may be None."""
    found = [*(_in_cluster(status) if status else ()), *(_in_data_dir(stranded) if stranded else ())]
    lasting = set(map(str, stranded.remedies if stranded else ()))  # Waiting does not resolve these.
    return [
        Problem(kind, severity, subject, text, blocks_restart and subject not in lasting)
        for kind, (severity, blocks_restart) in KINDS.items()
        for found_kind, subject, text in found
        if found_kind == kind
    ]


def _in_cluster(status: ClusterView) -> _Found:
    yield from map(_describe_loss, status.losses)
    for member in status.members:
        yield from _in_member(member)
    if status.held:
        text = (
            f"{_count(status.held, 'job')} may already have run and will not start: `zhero jobs` lists such jobs as "
            "held; start any missing node, or decide with `zhero retry` or `zhero discard` (ID or --held)"
        )
        yield "held_jobs", "", text
    if status.degraded:
        text = (
            f"{_count(status.degraded, 'job')} under-replicated (fewer backups than configured): stop no node now; "
            "if this lasts, start another node"
        )
        yield "under_replicated", "", text
    for name in status.full_disks:
        text = (
            f"the journal disk of {name} is full, so it refuses new jobs: free some space, or let the waiting jobs "
            "finish and discard failed ones"
        )
        yield "full_disk", name, text
    for name in status.failed_journals:
        text = (
            f"the journal disk of {name} has failed, so it refuses new jobs: repair the cause, which its log gives; "
            "the node then resumes by itself"
        )
        yield "failed_journal", name, text
    for name in status.silent:
        yield "silent_node", name, f"no reply from {name}: its jobs are not counted; check its process and its log"
    for name, endpoint in status.unreachable_nodes.items():
        text = (
            f"{name} connects to the cluster but cannot be reached at {endpoint}, so it gets no jobs: allow "
            "connections to its ports, or correct its `bind` or `advertise` setting"
        )
        yield "unreachable_node", name, text
    for task in status.missing:
        text = (
            f"jobs are waiting for {task}, but no member defines it: start a node with it, claim the name with "
            f"`name=` or `renamed_from` if the function was moved or renamed, or cancel the jobs "
            f"(`zhero jobs --name {_quote(task)}`)"
        )
        yield "missing_task", task, text
    for name in [name for name, queue in status.named_queues.items() if queue.is_unserved]:
        text = (
            f"jobs are waiting in the queue {name}, but no member that has their task serves it: add it to "
            f"the `queues` of a node (`zhero jobs --queue {_quote(name)}`)"
        )
        yield "unserved_queue", name, text
    for task in status.mixed:
        text = (
            f"members have different definitions of {task}: the highest version is used; if the versions are equal, "
            "the owner's definition is used; deploy the same code to every node"
        )
        yield "mixed_definitions", task, text
    for name in status.orphaned_overrides:
        text = (
            f"overrides of the limit {name} apply to no job, because the code no longer has this limit or its keys: "
            "set them for the limit that has replaced it, and reset them; `zhero limits` lists them"
        )
        yield "orphaned_override", name, text
    for name, limit in sorted(status.exhausted_descriptors.items()):
        text = (
            f"{name} is close to its limit of {limit} file descriptors, so it may refuse connections and fail to open "
            "files: raise the limit with `ulimit -n`, or with LimitNOFILE= in a systemd service, and restart it; or "
            "find the code that leaves files open"
        )
        yield "no_descriptors", name, text
    for name, percent in sorted(status.failed_percent.items()):
        if percent >= MANY_FAILED_PERCENT:
            yield _describe_failed_jobs(name, percent)
    threads: dict[tuple[str, str], list[OverdueThreadView]] = {}
    for thread in status.overdue_threads:
        threads.setdefault((thread.node, thread.name), []).append(thread)
    for (name, _), group in threads.items():
        yield "overdue_thread", name, _describe_threads(group)
    for schedule in status.stalled_schedules:
        yield "stalled_schedule", schedule.name, _describe_stall(schedule)
    for outbox in status.outboxes:
        if outbox.error or outbox.oldest_ms >= STUCK_AFTER_MS:
            yield "stuck_outbox", outbox.name, _describe_outbox(outbox)


def _describe_failed_jobs(node: str, percent: int) -> tuple[str, str, str]:
    is_full = percent > FULL_PERCENT
    text = (
        f"failed jobs use {percent}% of the capacity of {node} (max_jobs, max_bytes), "
        f"{'so new jobs are refused' if is_full else 'and a full node refuses new jobs'}: "
        "`zhero failed` lists them; retry or discard them"
    )
    return "full_of_failed_jobs" if is_full else "many_failed_jobs", node, text


def _describe_threads(threads: list[OverdueThreadView]) -> str:
    """Describe the overdue threads of one task on one node."""
    first = threads[0]
    return (
        f"{first.node} has {_count(len(threads), 'thread')} of {first.name} still running after the timeout, and such "
        f"a job holds up its retries, its limits and its schedule (`zhero job {_quote(first.job_id)} --stack` shows "
        'where it is): restart the node, and give the blocking call its own timeout or the task executor="process"'
    )


def _describe_stall(schedule: StalledScheduleView) -> str:
    job = _quote(schedule.job_id)
    cause = {
        "overdue_thread": "is in a thread that has outlasted its timeout: restart the node that runs it",
        "not_started": f"has not started for five minutes: `zhero job {job}` gives the reason, such as no free slot",
        "not_finished": (
            f"has been running for more than an hour: check it with `zhero job {job} --stack`, and cancel it or "
            "restart its node; if it needs that long, give the task a `timeout` that says so"
        ),
    }[schedule.cause]
    return f"the schedule {schedule.name} is missing its runs, because its job {schedule.job_id} {cause}"


def _describe_outbox(outbox: OutboxView) -> str:
    if outbox.rows is None:
        return f"the outbox {outbox.name} is not being checked, so jobs may be waiting in it: {outbox.error}"
    text = f"the outbox {outbox.name} has {_count(outbox.rows, 'row')}, the oldest for {outbox.oldest_ms // 1000} s"
    if not outbox.refused:
        return f"{text}: this is a backlog, or an open transaction has locked the rows"
    return (
        f"{text}; {outbox.refused} could not be enqueued and will be tried again: {outbox.error}; the column `error` "
        "has each row's reason, and deleting a row drops its job or message"
    )


def _describe_loss(loss: LossView) -> tuple[str, str, str]:
    at = format_time(loss.at)
    if loss.is_journal_damaged:
        text = f"{loss.node} found a damaged journal at {at}: {loss.explanation}; enqueue any missing jobs again"
        return "possible_loss", loss.node, text
    if loss.awaits_journal:
        kind = "awaited_journal"
        advice = f"start a node with that disk; if it is gone for good, add `--ignore {kind}` to `zhero status --check`"
    else:
        kind = "possible_loss" if loss.jobs == 0 else "lost_jobs"
        advice = "restart the node if it has a journal, or else enqueue the jobs again"
    jobs = "an unknown number of jobs" if loss.jobs is None else _count(loss.jobs, "job")
    return kind, loss.node, f"{loss.node} died at {at} with {jobs}: {loss.explanation}; {advice}"


def _in_member(member: MemberView) -> _Found:
    name = member.name
    if member.fenced:
        text = (
            f"{name} sees no majority of the cluster: it neither starts nor accepts jobs until it can reach a "
            "majority again; start the missing nodes, or repair the network"
        )
        yield "no_majority", name, text
    if member.standing == "suspect":
        yield "suspected_node", name, f"no recent heartbeat from {name}: check its process and the network"
    if member.lagging:
        text = (
            f"the event loop is lagging on {name}: if its log names a job that blocks the loop, run that job in a "
            "thread or a process"
        )
        yield "lagging_node", name, text
    if member.slow:
        cause = "its process is busy with other code"
        advice = "calls that need this node wait for it, so reduce the load on that process"
        if member.slow_task:
            cause = f"the task {member.slow_task} holds its GIL or blocks its event loop"
            advice = 'give that task executor="process"'
        yield "slow_node", name, f"{name} is slow, so the cluster prefers other nodes: {cause}; {advice}"


def _in_data_dir(stranded: StrandedJobs) -> _Found:
    for folder, calls in stranded.inboxes.items():
        remedy = stranded.remedies.get(folder) or (
            'start a node with this data directory, or find the reason in its log, after "jobs stay in the inbox"'
        )
        text = f"no node has accepted {_count(calls, 'enqueue call')} from the inbox {folder}: {remedy}"
        yield "stuck_inbox", str(folder), text
    for folder, jobs in stranded.journals.items():
        contents = _count(jobs, "job") if jobs else "jobs"
        text = f"no node uses the journal in {folder}: start one more node to recover {contents} from it"
        if remedy := stranded.remedies.get(folder, ""):
            text = f"no node uses the journal in {folder}, which has {contents}: {remedy}"
        yield "unused_journal", str(folder), text


def _quote(argument: str) -> str:
    import shlex  # Imported late: a node starts faster without it.

    return shlex.quote(argument)


def _count(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"
