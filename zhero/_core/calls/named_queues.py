"""The state of the named queues, as this node sees it."""

from collections import Counter, defaultdict
from collections.abc import Sequence

from zhero._model.rules.policies import work_of
from zhero._model.schema.events import QueueUnserved
from zhero._model.schema.queues import ANY_QUEUE, DEFAULT_QUEUE, QueueStatus
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._model.schema.values import WorkKey

from ..dispatch.worker.assignments import Assignment, Assignments
from ..effects.buffer import EffectBuffer
from ..membership.member_list import MemberList
from ..replication.log import LocalShards
from ..shard.shard import Shard
from .admission import Admission


def _used_slots(assignments: list[Assignment]) -> int:
    # The items of one call of a batch task start together, and share a slot.
    calls = Counter(
        (item.run.header.task, item.started_at_ms, 1 if item.run.batching is None else max(1, item.run.batching.size))
        for item in assignments
        if item.has_started
    )
    return sum(-(-count // size) for (_, _, size), count in calls.items())


class NamedQueues:
    """Counts the jobs of each named queue, and reports the jobs that wait for a queue that no member serves."""

    def __init__(
        self,
        member_list: MemberList,
        shards: LocalShards,
        assignments: Assignments,
        effects: EffectBuffer,
        admission: Admission,
    ) -> None:
        self._member_list = member_list
        self._shards = shards
        self._assignments = assignments
        self._effects = effects
        self._admission = admission
        self._reported: set[tuple[str, str]] = set()
        self._knows_local_slots = False

    def handle_local_slots(self) -> None:
        """Record that the executor has offered its slots, which may be none."""
        if not self._knows_local_slots:
            self._knows_local_slots = self._member_list.has_new_matches = True

    def statuses(self, now_ms: int, left_out: Sequence[Shard]) -> dict[str, QueueStatus]:
        """Return the waiting jobs of this node's shards and the jobs that run here, for each queue that is in use."""
        members, policies = self._member_list, self._shards.policies
        queues = defaultdict[str, QueueStatus](QueueStatus)
        for name in (
            *[spec.queue for spec in members.specs.values()],
            *members.local.pools,
            *self._admission.chosen_queues,
        ):
            queues[name or DEFAULT_QUEUE].add(QueueStatus())
        for shard in [log.shard for log in self._shards if log.shard not in left_out]:
            for work, (ready, paused, limited, age_ms) in shard.queue.backlog(members.pauses.is_paused, now_ms):
                if work[0] == MESSAGE_TASK:
                    continue
                is_unserved = ready > 0 and self._is_unserved(work)
                queues[work[2] or DEFAULT_QUEUE].add(QueueStatus(ready, paused, limited, 0, age_ms, is_unserved))
        accepted = defaultdict[str, list[Assignment]](list)
        for item in self._accepted():
            accepted[item.run.pool or work_of(item.run.header, policies)[2] or DEFAULT_QUEUE].append(item)
        for name, items in accepted.items():
            queue = queues[name]
            queue.running = sum(item.has_started for item in items)
            queue.assigned, queue.used_slots = len(items) - queue.running, _used_slots(items)
        return dict(queues)

    def used_slots(self) -> int:
        """Return the number of this node's slots in which jobs are running."""
        return _used_slots(self._accepted())

    def _accepted(self) -> list[Assignment]:
        return [item for item in self._assignments.in_flight.values() if item.run.header.task != MESSAGE_TASK]

    def _is_unserved(self, work: WorkKey) -> bool:
        """Return whether members have the task of these jobs, but none of them serves their queue."""
        queue, members = work[2], self._member_list.members_for(work)
        if queue == ANY_QUEUE or not members or self._member_list.awaits_task_tables:
            return False
        workers = [member for member in members if not member.lacks_workers]
        # Without any worker, the jobs of the default queue are not waiting because of their queue.
        return not any(member.serves(queue) for member in workers) and (bool(workers) or queue != DEFAULT_QUEUE)

    def report_unserved(self) -> None:
        """Emit `QueueUnserved` for each task whose jobs have begun to wait for a queue that no member serves."""
        # A node can recover its journal and found a cluster before its executor has offered any slot.
        if not (self._member_list.local.join_number and self._knows_local_slots):
            return
        counts = defaultdict[tuple[str, str], int](int)
        for log in self._shards:
            for work, count in log.shard.queue.waiting_work().items():
                if work[0] != MESSAGE_TASK and self._is_unserved(work):
                    counts[work[2], work[0]] += count
        for key, count in counts.items():
            if key not in self._reported:
                self._effects.emit(QueueUnserved(*key, count))
        self._reported = set(counts)
