"""The commands that describe the cluster: `zhero status` and `zhero members`."""

import argparse
import asyncio
import time
from collections.abc import Iterator, Mapping

from zhero._api.client.client import Client
from zhero._api.queries.problems import collect_problems
from zhero._api.queries.stage_counts import count_by_stage
from zhero._model.views.internal_tasks import is_internal_task
from zhero._model.views.models import ClusterView, MemberView
from zhero._model.views.outboxes import OutboxView
from zhero._model.views.problems import Problem
from zhero._model.views.stages import JobStage
from zhero._runtime.channel import channel_of
from zhero._system.diagnostics.durations import format_duration
from zhero._system.diagnostics.logger import printable
from zhero._system.errors import NotReached

from .limits import show_limits
from .output import pluralize, print_notice, show_json, show_table, warn_unresponsive
from .queues import QUEUE_COLUMNS, format_pause, queue_rows, uses_queues
from .schedules import show_periodic_tasks

WAIT_POLL_S = 0.5
"""The time between two queries of `zhero status --wait`."""
COMFORTABLE_MEMBERS_COUNT = 50
"""The number of members above which the status suggests `nodes_per_host`."""


async def status(client: Client, args: argparse.Namespace) -> bool:
    view, problems = await _status_when_safe(client, args.wait or 0, args.ignore)
    counted = [problem for problem in problems if problem.kind not in args.ignore]
    blockers = [problem for problem in counted if problem.blocks_restart]
    obstacle = _why_not_restart(view, blockers)
    if args.json:
        found = {"problems": [problem.to_dict() for problem in problems], "is_safe_to_restart": obstacle is None}
        show_json({"cluster": client.cluster, **view.to_dict(), **found})
    else:
        stages = await count_by_stage(channel_of(client), view)
        if args.long:
            await _show_details(client, view, stages)
        else:
            print(*map(printable, _summary(client.cluster, view, stages)), sep="\n")
        for problem in problems:
            print_notice(problem.text)
        for death in view.deaths:
            print_notice(str(death))
        if len(_live_members(view)) > COMFORTABLE_MEMBERS_COUNT:
            print_notice(
                f"the cluster has more than {COMFORTABLE_MEMBERS_COUNT} members, which makes deploys and failovers "
                "slow: set `nodes_per_host`, so that most processes are clients"
            )
    failing = blockers if args.wait is not None else counted if args.check else []
    if args.check:
        (print_notice if args.json else print)(_verdict(obstacle, failing))
    return not failing


def _why_not_restart(view: ClusterView, blockers: list[Problem]) -> str | None:
    """Return the words after "because", or None if a node can be restarted now."""
    if blockers:
        return f"of {_name_kinds(blockers)}"
    members = _live_members(view)
    if len(members) != 1 or members[0].has_journal:
        return None
    if members[0].has_journal is None:
        return "the only member has not reported whether it has a journal"
    return "the only member has no journal"


def _verdict(obstacle: str | None, failing: list[Problem]) -> str:
    """Return whether a node can be restarted now, in words. `failing` are the problems that cause the exit code 1."""
    if obstacle is not None:
        return f"not safe to restart, because {obstacle}"
    return "safe to restart" + (f", but the check fails because of {_name_kinds(failing)}" if failing else "")


def _name_kinds(problems: list[Problem]) -> str:
    kinds = dict.fromkeys(problem.kind for problem in problems)
    return f"the problem{'s' if len(kinds) > 1 else ''} {', '.join(kinds)}"


async def _status_when_safe(client: Client, wait_s: float, ignored: list[str]) -> tuple[ClusterView, list[Problem]]:
    """Return the status and its problems as soon as none of them blocks a restart, or else after `wait_s`."""
    deadline = time.monotonic() + wait_s
    while True:
        try:
            view = await client.status()
        except NotReached:  # The client's node may be the one that is restarting.
            if time.monotonic() >= deadline:
                raise
        else:
            problems = await collect_problems(client, view)
            is_blocked = any(problem.blocks_restart and problem.kind not in ignored for problem in problems)
            if time.monotonic() >= deadline or not is_blocked:
                return view, problems
        await asyncio.sleep(min(WAIT_POLL_S, deadline - time.monotonic()))


def _live_members(view: ClusterView) -> list[MemberView]:
    return [member for member in view.members if member.standing in ("alive", "suspect")]


def _summary(cluster: str, view: ClusterView, stages: Mapping[JobStage, int]) -> Iterator[str]:
    """Yield one line with the counts that are not zero, and one for each pause, queue, limit and outbox of interest."""
    nonzero = [(stage, count) for stage, count in stages.items() if count]
    counts = [f"{count if index else pluralize(count, 'job')} {stage}" for index, (stage, count) in enumerate(nonzero)]
    yield f"cluster {cluster}: {pluralize(len(_live_members(view)), 'member')}, {', '.join(counts) or 'no jobs'}"
    yield from (f"PAUSED {format_pause(pause)}" for pause in view.pauses)
    for name, queue in view.named_queues.items() if uses_queues(view) else ():
        if queue.waiting:
            yield f"{queue.waiting} waiting in {name}"
    if view.limit_overrides:
        yield f"{pluralize(view.limit_overrides, 'limit override')} (`zhero limits --overrides`)"
    for limit, count in view.limited.items():
        yield f"the limit {limit} blocks {count} of the waiting jobs"
    yield from map(_describe_outbox, view.outboxes)


def _describe_outbox(outbox: OutboxView) -> str:
    rows = "an unknown number of rows" if outbox.rows is None else pluralize(outbox.rows, "row")
    return f"{rows} in the outbox {outbox.name}" + (
        f" (oldest {format_duration(outbox.oldest_ms)})" if outbox.rows else ""
    )


async def _show_details(client: Client, view: ClusterView, stages: Mapping[JobStage, int]) -> None:
    """Print the output of `zhero status --long`."""
    owner = view.owner.name if view.owner is not None else "no member"
    for pause_view in view.pauses:
        print("PAUSED", format_pause(pause_view))
    print(f"cluster {client.cluster}, owner: {owner}, up {format_duration(view.uptime_ms)}")
    print("jobs", *(f"{stage} {count}" for stage, count in stages.items()), sep="  ")
    for outbox in view.outboxes:
        print(_describe_outbox(outbox))
    print()
    _show_members(view)
    if uses_queues(view):
        print()
        show_table(QUEUE_COLUMNS, queue_rows(view))
    if view.limits:
        print()
        show_limits(view.limits)
    if view.plans:
        print()
        await show_periodic_tasks(client, view, await client.last_runs())


async def members(client: Client, args: argparse.Namespace) -> bool:
    view = await client.status()
    if args.json:
        show_json(view.members)
    else:
        _show_members(view)
        warn_unresponsive(view.silent)
    return True


def _show_members(view: ClusterView) -> None:
    show_table(
        (
            *("MEMBER", "STATE", "LAGGING", "OWNER", "JOINED", "BUSY", "UNDER-REPLICATED", "REPLIED", "LAST SEEN"),
            *("ENDPOINT", "PID", "VERSION", "TASKS"),
        ),
        (
            (
                member.name,
                member.standing,
                _yes_no(member.lagging),
                _yes_no(member.owner),
                member.joined or None,
                f"{member.busy}/{member.slots}",
                member.degraded,
                _yes_no(member.answered),
                f"{format_duration(member.silent_ms)} ago",
                member.endpoint,
                member.pid,
                member.version,
                ", ".join(task for task in member.tasks if not is_internal_task(task)),
            )
            for member in view.members
        ),
    )


def _yes_no(flag: bool) -> str:
    return "yes" if flag else "no"
