"""Handling of at-most-once jobs that an unreachable primary might have started. Such jobs are *in doubt*.

A primary replicates the assignment of an at-most-once job before the job starts. After a confirmed crash, the backups
therefore know which jobs had started. But an unreachable primary may still be starting jobs on the other side of a
network partition. The new primary gives the waiting at-most-once jobs the state DOUBTFUL and does not start them.

The doubt ends in one of three ways:

- An operator runs `zhero retry` or `zhero cancel`.
- The old primary returns and hands off its shard, which shows the state of each job (see `reconcile.py`). A job that
  the shard has finished is removed, and any other job that is missing from it gets the status "lost".
- The old primary returns, but hands off no shard within `HANDOFF_WAIT_MS`, because it gave the shard to another node
  earlier. All the jobs get the status "lost".
"""

from __future__ import annotations

from ..dispatch.failure_handlers import append_final
from ..jobs.shard import Shard
from ..membership.member_list import MemberList
from ..replication.log import LocalShards, ShardLog
from ..replication.roles import Role
from ..schema.entries import Done
from ..schema.ids import JobId, NodeId
from ..schema.values import JobState, Outcome, Status

HANDOFF_WAIT_MS = 30_000
"""How long to wait for a former primary to hand off its shard after that node has become reachable again.

After this time, the at-most-once jobs that the former primary might have started get the final status "lost".
"""
CHECK_INTERVAL_MS = 1_000
_LOST = Outcome(Status.LOST)


def jobs_in_doubt(shard: Shard, node: NodeId) -> list[JobId]:
    """Return the at-most-once jobs that are blocked because their former primary `node` might have started them."""
    return [job for job, primary in _former_primaries(shard).items() if primary == node]


def finish_in_doubt_as_lost(log: ShardLog, node: NodeId, now_ms: int) -> None:
    """Give the final status "lost" to the at-most-once jobs that their former primary `node` might have started.

    Call this after that node has rejoined and has had time to report which jobs it never started.
    """
    lost = jobs_in_doubt(log.shard, node)
    if lost:
        append_final(log, Done(lost, [_LOST] * len(lost), now_ms))


def _former_primaries(shard: Shard) -> dict[JobId, NodeId]:
    if not shard.jobs.count(JobState.DOUBTFUL):
        return {}
    records = [record for record in shard.jobs.records.values() if record.state is JobState.DOUBTFUL]
    return {record.job: record.target.node for record in records if record.target is not None}


class InDoubtJobs:
    """The component that ends the wait for at-most-once jobs that an unreachable primary might have started.

    Such jobs are blocked until the former primary reports whether it started them. If that node rejoins but sends no
    report, the jobs get the final status "lost".
    """

    def __init__(self, member_list: MemberList, shards: LocalShards) -> None:
        self._member_list = member_list
        self._shards = shards
        self._returned_at_ms: dict[NodeId, int] = {}
        self._check_at_ms = 0
        self._checked_state = 0, 0  # the member list's hash and the number of jobs in doubt at the last check
        self.is_idle = True  # no returned primary is being waited for

    def process_pending(self, now_ms: int) -> None:
        """Mark blocked at-most-once jobs as lost if their former primary has rejoined but has not reported their state.

        The former primary has `HANDOFF_WAIT_MS` to report. The check runs at most once per `CHECK_INTERVAL_MS`.
        """
        logs = [log for log in self._shards if log.shard.jobs.count(JobState.DOUBTFUL)]
        if not logs:
            self._returned_at_ms.clear()
            self.is_idle = True
            return
        state = self._member_list.view_hash, sum(log.shard.jobs.count(JobState.DOUBTFUL) for log in logs)
        if now_ms < self._check_at_ms:
            # Only a change needs another check. Otherwise each check could cause the next one, without end.
            self.is_idle = self.is_idle and state == self._checked_state
        else:
            self._check_at_ms, self._checked_state = now_ms + CHECK_INTERVAL_MS, state
            self._check_returned_nodes(logs, now_ms)
            self.is_idle = not self._returned_at_ms

    def _check_returned_nodes(self, logs: list[ShardLog], now_ms: int) -> None:
        nodes = dict.fromkeys(node for log in logs for node in _former_primaries(log.shard).values())
        returned = [node for node in nodes if self._member_list.get_by_node(node) is not None]
        self._returned_at_ms = {node: self._returned_at_ms.get(node, now_ms) for node in returned}
        for node, since_ms in self._returned_at_ms.items():
            if now_ms >= since_ms + HANDOFF_WAIT_MS:
                for log in logs:
                    if log.role is Role.SERVING:
                        finish_in_doubt_as_lost(log, node, now_ms)

    def deadline_ms(self) -> int | None:
        return None if self.is_idle else self._check_at_ms
