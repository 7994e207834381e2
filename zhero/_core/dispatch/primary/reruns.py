"""When and where a job runs again after its worker has died. `shard/crashes.py` has the rules and defines *suspect*.

Any such job may kill its next worker too. The job therefore goes to the worker whose loss costs least (`Risk`).
While the remaining hosts replace the copies that were lost in the death, it goes to no host that has a last copy.

Suspects start one at a time, so that a further death shows which of them is guilty, and so that several guilty jobs
cannot kill all hosts at once. They are transferred to the delayed shard, so that the owner can decide this alone.

A job that cannot start yet is *parked* in its shard. It stays ready, but is in no ready queue and has no permits.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from zhero._model.rules.policies import work_of
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import Incarnation, MemberState, ShardSummary
from zhero._model.schema.records import JobRecord
from zhero._model.schema.values import WorkKey

from ...effects.buffer import PendingWork
from ...membership.member_list import DepartedMember, Member, MemberList, SlotPool
from ...replication.log import LocalShards, summarize
from ...replication.roles import Role
from ...shard.crashes import is_suspect, scaled_by_deaths
from ...shard.shard import Shard
from ..shard_moves import ShardMoves

POLL_MS = 250
"""How often the primary checks whether a parked job can start."""
# The following durations are multiples of `crash_delay`.
ALONE_FACTOR = 2
"""How long a suspect runs before the next suspect may start on another host."""
SHARE_FACTOR = 30
"""How long a suspect runs before the next suspect may start beside it, if there is no other host.

The wait must end, because the first suspect may run forever, or may wait for the result of the second.
"""
PATIENCE_FACTOR = 4
"""How long a suspect that is due waits for a safer worker than those that are free."""
TAKEOVER_MS = 2_000
"""How long after a death the cluster is assumed to be taking over shards and replacing their replicas."""


class Risk(NamedTuple):
    """The reasons against giving a job to a worker, most important first.

    A job that kills its worker may also kill the worker's host, because a container that exhausts its memory is killed
    as a whole. The members of one host therefore share their risks.

    Attributes:
        may_be_dead: Whether the worker may have died already. A job that is sent to it would count a death in vain.
        has_last_copy: Whether jobs would be lost with the worker.
        has_last_delayed_copy: Whether these jobs include the delayed shard.
    """

    may_be_dead: bool
    has_last_copy: bool
    has_last_delayed_copy: bool


def assess_risks(members: MemberList, moves: ShardMoves, now_ms: int) -> dict[Incarnation, Risk]:
    """Return the risk of each member, from the shard summaries in the member list."""
    dead = [departed for departed in members.departed.values() if departed.state is MemberState.DEAD]
    died_at_ms = {departed.info.host: departed.since_ms for departed in dead}
    # If the cluster has only ever had one host, its members die separately, or else no choice would help.
    is_one_host = len({*died_at_ms, *[member.info.host for member in members]}) == 1

    def unit_of(member: Member) -> object:
        return member.incarnation if is_one_host else member.info.host

    def is_silent(member: Member) -> bool:
        has_spoken = member is members.local or member.last_seen_at_ms > died_at_ms.get(member.info.host, -1)
        return not (is_one_host or has_spoken)

    last_copies: dict[object, bool] = {}  # unit -> whether it has the last copy of the delayed shard
    for summary, nodes in _copies(members, dead, moves, now_ms):
        holders = [member for member in map(members.get_by_node, nodes) if member is not None]
        units = {unit_of(member) for member in holders if not is_silent(member)}
        if summary.jobs and len(units) == 1 and not any(member.info.durable_disk for member in holders):
            (unit,) = units
            last_copies[unit] = last_copies.get(unit, False) or summary.shard_id.name == "delayed"
    risks: dict[Incarnation, Risk] = {}
    for member in members:
        may_be_dead = is_silent(member) or (member is not members.local and member.state is MemberState.SUSPECT)
        unit = unit_of(member)
        risks[member.incarnation] = Risk(may_be_dead, unit in last_copies, last_copies.get(unit, False))
    return risks


def _copies(
    members: MemberList, dead: Iterable[DepartedMember], moves: ShardMoves, now_ms: int
) -> Iterator[tuple[ShardSummary, tuple[NodeId, ...]]]:
    """Yield each shard with the nodes that have a copy of it."""
    for member in members:
        for summary in member.shards:
            yield summary, (member.incarnation.node, *summary.backups)
    for departed in dead:
        for summary in departed.shards if now_ms < departed.since_ms + TAKEOVER_MS else ():
            if moves.successor_of(summary.shard_id) is None:  # Otherwise its jobs count for the successor's shard.
                yield summary, summary.backups


class _Trial(NamedTuple):
    """The run of a suspect."""

    shard: Shard
    attempt: int
    since_ms: int


class Reruns:
    """Chooses the workers for the jobs whose previous worker has died, and holds the jobs that must not start yet.

    Args:
        free_pool: Returns a slot pool of a member that can start a job of the given kind now, or None.
    """

    def __init__(
        self,
        member_list: MemberList,
        shards: LocalShards,
        moves: ShardMoves,
        pending_work: PendingWork,
        free_pool: Callable[[Member, WorkKey], SlotPool | None],
    ) -> None:
        self._member_list = member_list
        self._shards = shards
        self._moves = moves
        self._pending_work = pending_work
        self._free_pool = free_pool
        self._delay_ms = shards.own.shard.limits.crash_delay_ms
        self._trials: dict[JobId, _Trial] = {}
        self._scan_at_ms = 0
        self._crashed_at_ms: int | None = None  # when a suspect last killed its worker
        self._risks: dict[Incarnation, Risk] = {}
        self._risks_at_ms = -1
        self.poll_at_ms: int | None = None  # None if no job is parked, and no suspect is running

    def handle_suspect_crashed(self, now_ms: int) -> None:
        """Start no further suspect until the worker that has just died is replaced, or has had time to restart."""
        self._crashed_at_ms = now_ms

    def place(self, shard: Shard, record: JobRecord, default: SlotPool, now_ms: int) -> SlotPool | None:
        """Return the worker for a job that was just taken from the ready queues, or park the job and return None.

        `default` is the worker that load balancing has chosen.
        """
        worker = self._choose(record, default, now_ms)
        self.poll_at_ms = self.poll_at_ms or now_ms + POLL_MS
        if worker is None:
            shard.queue.park(record.job)
        elif is_suspect(record):
            self._trials[record.job] = _Trial(shard, record.attempt + 1, now_ms)
        return worker

    def release_parked(self, now_ms: int) -> None:
        """Return the parked jobs that may be able to start to the ready queues, and forget the runs that have ended."""
        is_due = self.poll_at_ms is not None and now_ms >= self.poll_at_ms
        for shard in [log.shard for log in self._shards if log.role is Role.SERVING]:
            for job in reversed(list(shard.queue.parked)) if is_due else ():
                if not (shard.queue.is_ready(job) and is_suspect(shard.jobs.record_of(job))):
                    shard.queue.release_parked(job)
            if not shard.queue.parked:
                continue
            job = next(iter(shard.queue.parked))
            if not shard.queue.is_ready(job) or self._may_release(shard.jobs.record_of(job), now_ms):
                shard.queue.release_parked(job)
            elif is_due:
                shard.queue.parked.move_to_end(job)  # the next job may suit other workers
        if is_due:
            self._risks.clear()
            is_busy = any(log.shard.queue.parked for log in self._shards) or (
                self._trials and self._running_trials(now_ms)
            )
            self.poll_at_ms = now_ms + POLL_MS if is_busy else None

    def _may_release(self, record: JobRecord, now_ms: int) -> bool:
        # A job without any worker belongs in the ready queues, which report it as paused or as missing its task.
        return not self._workers_for(record) or self._choose(record, None, now_ms) is not None

    def _workers_for(self, record: JobRecord) -> list[Member]:
        work = work_of(record.header, self._shards.policies)
        self._member_list.match_workers({work})
        return [member for member in self._member_list if work in member.eligible_work and member.has_workers]

    def _choose(self, record: JobRecord, default: SlotPool | None, now_ms: int) -> SlotPool | None:
        workers, risks = self._workers_for(record), self._assess(now_ms)
        workers = [member for member in workers if not risks[member.incarnation].may_be_dead] or workers
        if self._expects_replicas(now_ms):
            workers = [member for member in workers if not risks[member.incarnation].has_last_copy]
        if is_suspect(record):
            workers = self._safest(record, self._apart_from_trials(workers, now_ms), now_ms)
        work = work_of(record.header, self._shards.policies)
        free = [pool for member in workers if (pool := self._free_pool(member, work)) is not None]
        return min(free, key=lambda pool: (risks[pool.incarnation], pool is not default), default=None)

    def _expects_replicas(self, now_ms: int) -> bool:
        """Return whether a member has just died, and the remaining hosts can give each last copy a new replica."""
        members = self._member_list
        hosts = {member.info.host for member in members if not self._risks[member.incarnation].may_be_dead}
        if len(hosts) < 2 or not self._shards.own.shard.limits.backups:
            return False
        return any(
            departed.state is MemberState.DEAD and now_ms < departed.since_ms + TAKEOVER_MS
            for departed in members.departed.values()
        )

    def _safest(self, record: JobRecord, workers: list[Member], now_ms: int) -> list[Member]:
        """Return the workers that a suspect may use, whether or not they are free."""
        if not workers or now_ms >= record.due_at_ms + PATIENCE_FACTOR * self._delay_ms:
            return workers
        safe = [member for member in workers if not self._risks[member.incarnation].has_last_copy]
        local = self._member_list.local.incarnation.node
        # If members have died and the last copy is still alone, their replacements are probably starting.
        expects_members = any(
            departed.state is MemberState.DEAD and incarnation.node != local
            for incarnation, departed in self._member_list.departed.items()
        )
        return safe if safe or expects_members else workers

    def _apart_from_trials(self, workers: list[Member], now_ms: int) -> list[Member]:
        """Return the workers on which a further suspect may start now."""
        if self._crashed_at_ms is not None:
            is_replaced = (self._member_list.last_added_at_ms or 0) > self._crashed_at_ms
            if not is_replaced and now_ms < self._crashed_at_ms + self._delay_ms:
                return []
        busy: set[Incarnation] = set()
        may_share = True
        for record, since_ms in self._running_trials(now_ms):
            if now_ms < since_ms + ALONE_FACTOR * self._delay_ms:
                return []
            may_share &= now_ms >= since_ms + scaled_by_deaths(SHARE_FACTOR * self._delay_ms, record)
            assert record.worker is not None
            busy.add(record.worker)
        hosts = {member.info.host for member in self._member_list if member.incarnation in busy}
        apart = [member for member in workers if member.info.host not in hosts]
        if apart or not may_share:
            return apart
        # On two workers of one host, both suspects would die together, and each would seem to have been alone.
        return [member for member in workers if member.incarnation in busy] or workers

    def _running_trials(self, now_ms: int) -> list[tuple[JobRecord, int]]:
        """Return each suspect that is assigned to a worker, with the time since which this node knows that."""
        shards = [log.shard for log in self._shards]
        if self._pending_work.cluster or now_ms >= self._scan_at_ms:  # A failover can bring suspects that are running.
            self._scan_at_ms = now_ms + POLL_MS
            for shard in shards:
                for record in shard.jobs.assigned_suspects():
                    trial = self._trials.get(record.job)
                    since_ms = trial.since_ms if trial is not None and trial.attempt == record.attempt else now_ms
                    self._trials[record.job] = _Trial(shard, record.attempt, since_ms)
        running: list[tuple[JobRecord, int]] = []
        for job, trial in list(self._trials.items()):
            current = trial.shard.jobs.record(job) if trial.shard in shards else None
            if current is not None and current.worker is not None and is_suspect(current):
                running.append((current, trial.since_ms))
            else:
                del self._trials[job]
        return running

    def _assess(self, now_ms: int) -> dict[Incarnation, Risk]:
        members = self._member_list
        if now_ms == self._risks_at_ms and self._risks.keys() == members.members.keys():
            return self._risks
        members.local.shards = summarize(self._shards)
        self._risks_at_ms, self._risks = now_ms, assess_risks(members, self._moves, now_ms)
        return self._risks
