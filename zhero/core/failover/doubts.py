"""Jobs in doubt: at-most-once jobs that an unreachable primary may or may not have started.

A primary replicates each start first, so after a confirmed crash its backups know which jobs it had started. A primary
that only became unreachable may still be working on the other side of a network partition. Its waiting at-most-once
jobs are taken over in the state DOUBTFUL and do not start. An operator can resolve them with `zhero retry` or `zhero
cancel`.

If the old primary returns, it hands off its shard, and the merge resolves each job (see `reconcile.py`). A job that the
handoff does not mention finishes as lost. The same happens if the old primary returns and hands off nothing, because it
gave its shard to another node earlier.
"""

from __future__ import annotations

from ..jobs.shard import Shard
from ..membership.roster import Roster
from ..replication.log import ShardLog, Shards
from ..schema.entries import Done
from ..schema.values import JobId, JobState, NodeId, Outcome, Status

BRINGS_MS = 30_000
"""Time that a returned primary has to hand off its shard before its jobs in doubt finish as lost."""
LOOK_EVERY_MS = 1_000
_LOST = Outcome(Status.LOST)


def doubtful(shard: Shard, node: NodeId) -> list[JobId]:
    """Return the jobs in doubt that the given node may have started."""
    return [job for job, home in _homes_of(shard).items() if home == node]


def end_doubts(log: ShardLog, node: NodeId, now_ms: int) -> None:
    """Finish as lost the jobs that are still in doubt after their old primary has reported all that it knows."""
    lost = doubtful(log.shard, node)
    if lost:
        log.append(Done(lost, [_LOST] * len(lost), now_ms))


def _homes_of(shard: Shard) -> dict[JobId, NodeId]:
    if not shard.count(JobState.DOUBTFUL):
        return {}
    records = [it for it in shard.records.values() if it.state is JobState.DOUBTFUL]
    return {it.job: it.target.node for it in records if it.target is not None}


class Doubts:
    """Finishes jobs in doubt whose old primary has returned but does not report them."""

    def __init__(self, roster: Roster, shards: Shards) -> None:
        self._roster = roster
        self._shards = shards
        self._back_since_ms: dict[NodeId, int] = {}
        self._look_at_ms = 0
        self.is_at_rest = True  # no returned primary is being waited for

    def settle(self, now_ms: int) -> None:
        """Check for returned primaries, at most once per `CHECK_INTERVAL_MS`."""
        logs = [log for log in self._shards if log.shard.count(JobState.DOUBTFUL)]
        if not logs:
            self._back_since_ms.clear()
            self.is_at_rest = True
        elif now_ms < self._look_at_ms:
            self.is_at_rest = False
        else:
            self._look_at_ms = now_ms + LOOK_EVERY_MS
            self._look(logs, now_ms)
            self.is_at_rest = not self._back_since_ms

    def _look(self, logs: list[ShardLog], now_ms: int) -> None:
        nodes = dict.fromkeys(node for log in logs for node in _homes_of(log.shard).values())
        here = [node for node in nodes if self._roster.of_node(node) is not None]
        self._back_since_ms = {node: self._back_since_ms.get(node, now_ms) for node in here}
        for node, since_ms in self._back_since_ms.items():
            if now_ms >= since_ms + BRINGS_MS:
                for log in logs:
                    if not log.frozen:
                        end_doubts(log, node, now_ms)

    def deadline_ms(self) -> int | None:
        return None if self.is_at_rest else self._look_at_ms
