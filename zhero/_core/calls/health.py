"""The parts of a node's status that show trouble: work that may be stuck, and members that have died."""

import heapq
from collections.abc import Iterable

from zhero._model.schema.health import Death, UnfinishedRun
from zhero._model.schema.limits import NAME_MAX_LENGTH
from zhero._model.schema.members import MemberState
from zhero._model.schema.values import JobState

from ..dispatch.schedules.scheduler import Scheduler
from ..membership.member_list import DepartedMember, MemberList
from ..replication.log import LocalShards
from .wait_reasons import WaitExplainer

UNFINISHED_RUNS_MAX_COUNT = 1_000
"""The number of unfinished runs that a status lists. It prefers late runs, and then the oldest ones."""
NEEDED_TASKS_MAX_COUNT = 100
"""The number of missing tasks that a node remembers. It ignores further ones."""
_PAUSES = ("paused", "queue_paused", "filter_paused")


def unfinished_runs(
    member_list: MemberList,
    shards: LocalShards,
    scheduler: Scheduler,
    waits: WaitExplainer,
    started_at_ms: int,
    now_ms: int,
) -> list[UnfinishedRun]:
    """Return the runs for which active schedules are waiting. Only the owner has any.

    Args:
        started_at_ms: When this node started.
    """
    log, runs = shards.delayed, list[UnfinishedRun]()
    # After a pause or a restart, a run is old although nothing is wrong.
    free_since_ms = max(started_at_ms, scheduler.pauses_changed_at_ms)
    for schedule, job, is_late in scheduler.unfinished_runs(now_ms):
        if log is None or (info := log.shard.info(job, waits.explain(log.shard, job))) is None:
            continue
        has_started = bool(info.started_at_ms) and info.node is not None
        since_ms = info.started_at_ms if has_started else max(info.enqueued_at_ms, info.run_at_ms, free_since_ms)
        is_expected = (
            info.state not in (JobState.READY, JobState.ASSIGNED, JobState.RUNNING)
            or info.task in member_list.pauses.tasks
            or (info.wait is not None and (info.wait.cause in _PAUSES or info.wait.until_ms > 0))
        )
        for_ms = 0 if is_expected else max(0, now_ms - since_ms)
        runs.append(UnfinishedRun(info.task, schedule, job, info.key, is_late, has_started, for_ms))
    return heapq.nlargest(UNFINISHED_RUNS_MAX_COUNT, runs, key=lambda run: (run.is_late, run.for_ms))


class NeededTasks:
    """The tasks that callers have named in `GetStatus.needed_task`, and that no member has defined since."""

    def __init__(self, member_list: MemberList) -> None:
        self._member_list = member_list
        self._since_ms: dict[str, int] = {}

    def add(self, task: str, now_ms: int) -> None:
        if 0 < len(task) <= NAME_MAX_LENGTH and len(self._since_ms) < NEEDED_TASKS_MAX_COUNT:
            self._since_ms.setdefault(task, now_ms)

    def lacking_ms(self, now_ms: int) -> dict[str, int]:
        """Forget the tasks that a member defines, and return how long each of the others has been needed."""
        self._since_ms = {task: at_ms for task, at_ms in self._since_ms.items() if task not in self._member_list.specs}
        return {task: now_ms - at_ms for task, at_ms in self._since_ms.items()}


# --- deaths -----------------------------------------------------------------------------------------------------------
# The recent deaths of members, for the status. They are read from the tombstones of the member list.

DEATHS_MAX_COUNT = 20
"""The number of deaths that the status lists. Earlier ones are left out."""


def witnessed_deaths(members: MemberList, now_ms: int) -> list[Death]:
    """Return the deaths that this node has seen, without those of processes that have rejoined since."""
    # A later incarnation of a process replaces the earlier ones.
    last = {(it.node, it.boot): members.departed[it] for it in sorted(members.departed)}
    wall_ms = members.time.wall_ms(now_ms)
    return latest_deaths(
        Death(item.info, wall_ms - (now_ms - item.since_ms), _is_directory_in_use(members, item))
        for item in last.values()
        if item.state is MemberState.DEAD and item.was_member and not item.info.is_recovery_node
        if not members.has_process(item.info.incarnation)
    )


def _is_directory_in_use(members: MemberList, dead: DepartedMember) -> bool:
    node = dead.info.incarnation.node  # A node keeps its id only together with its journal.
    return any(it.incarnation.node == node or it.directory_id == dead.directory_id != 0 for it in members)


def latest_deaths(deaths: Iterable[Death]) -> list[Death]:
    """Return the first report of each process's death, oldest first."""
    first: dict[object, Death] = {}
    for death in sorted(deaths, key=lambda death: death.at_ms):
        first.setdefault(death.member.incarnation[:2], death)
    return [*first.values()][-DEATHS_MAX_COUNT:]
