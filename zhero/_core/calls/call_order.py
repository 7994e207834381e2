"""The order between the jobs in a node's own shard and the later jobs that this node forwards to the owner.

A job with a custom id or a deduplication rule goes to the delayed shard. It must not overtake the plain jobs of its
task that still wait on the node that received the call. That node therefore sends `JobsInLine` ahead of the call, and
again when the earlier jobs are assigned. The owner sets the job aside in between. If the node is itself the owner, its
dispatcher compares the two shards instead (`JobQueue.let_pass`).

Like the ready queues, this state is not replicated. A job stops waiting when either node's shard moves.
"""

from collections import deque

from zhero._model.rules.policies import priority_of, work_of
from zhero._model.rules.releases import Feature
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import JobsInLine
from zhero._model.schema.requests import Enqueue

from ..effects.buffer import EffectBuffer
from ..failover.owner import Ownership
from ..membership.member_list import MemberList
from ..replication.log import LocalShards
from ..replication.roles import Role
from ..shard.ready import FifoKey
from .headers import JobHeaders

WAITING_MAX_COUNT = 100_000
"""How many forwarded jobs can wait for earlier jobs. Further ones are dispatched in the order of the delayed shard."""
RELEASE_MAX_COUNT = 1_000
"""The number of jobs at which a message that releases them is complete."""


class CallOrder:
    """Keeps forwarded jobs behind the earlier jobs of this node, and on the owner behind those of other nodes.

    Attributes:
        forwarded: For each FIFO of the own shard, the calls that wait for it, each with its time, owner and jobs.
    """

    def __init__(self, members: MemberList, shards: LocalShards, ownership: Ownership, effects: EffectBuffer) -> None:
        self._members = members
        self._shards = shards
        self._ownership = ownership
        self._effects = effects
        self.forwarded: dict[FifoKey, deque[tuple[int, Incarnation, list[JobId]]]] = {}
        self._forwarded_count = 0
        self._shard_id: ShardId | None = None  # the id that the delayed shard had when its jobs began to wait

    def announce(self, call: Enqueue, now_ms: int) -> None:
        """Ask the owner to let the jobs of a valid call wait, if earlier ones wait here. The call must follow."""
        members, own, owner = self._members, self._shards.own.shard, self._ownership.owner
        if not own.jobs.has_ready or owner is None or owner not in members or self._ownership.is_local:
            return
        if call.delay_ms or call.steps or self._forwarded_count >= WAITING_MAX_COUNT:
            return
        header = JobHeaders(members.specs, members.signatures).for_call(call, members.time.wall_ms(now_ms))
        key = priority_of(header, own.queue.policies), work_of(header, own.queue.policies)
        if (key in self.forwarded or key in own.queue.ready_since()) and not members.lacking(Feature.JOBS_IN_LINE):
            jobs = [job for job, _ in call.jobs]
            self.forwarded.setdefault(key, deque()).append((now_ms, owner, jobs))
            self._forwarded_count += len(jobs)
            self._send(owner, JobsInLine(jobs, must_wait=True))

    def release(self) -> None:
        """Let the forwarded jobs start that no longer have an earlier job in the own shard."""
        own, released = self._shards.own, dict[Incarnation, list[JobId]]()
        since_ms = own.shard.queue.ready_since() if own.role is Role.SERVING else {}
        for key, calls in list(self.forwarded.items()):
            while calls and (key not in since_ms or calls[0][0] < since_ms[key]):
                _, owner, jobs = calls.popleft()
                self._forwarded_count -= len(jobs)
                released.setdefault(owner, []).extend(jobs)
            if not calls:
                del self.forwarded[key]
        for owner, jobs in released.items():
            for first in range(0, len(jobs), RELEASE_MAX_COUNT) if owner in self._members else ():
                self._send(owner, JobsInLine(jobs[first : first + RELEASE_MAX_COUNT], must_wait=False))

    def _send(self, owner: Incarnation, message: JobsInLine) -> None:
        self._effects.send_reliable(owner, message, 60 + 20 * len(message.jobs))

    # --- owner --------------------------------------------------------------------------------------------------------

    def handle_jobs_in_line(self, sender: Incarnation, message: JobsInLine, now_ms: int) -> None:
        if (log := self._shards.delayed) is None:
            return
        queue = log.shard.queue
        if not message.must_wait:
            queue.release_in_line([job for job in message.jobs if queue.in_line.get(job) == sender])
        elif len(queue.in_line) < WAITING_MAX_COUNT:
            self._shard_id = self._shard_id if queue.in_line else log.id
            for job in message.jobs:
                queue.in_line.setdefault(job, sender)

    def release_unreachable(self) -> None:
        """Release the jobs whose node can no longer do that, because it has departed or this node has rejoined."""
        if (log := self._shards.delayed) is not None and (in_line := log.shard.queue.in_line):
            gone = {node for node in {*in_line.values()} if node not in self._members or log.id != self._shard_id}
            log.shard.queue.release_in_line([job for job, node in in_line.items() if node in gone] if gone else [])
