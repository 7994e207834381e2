"""Scope "all": every member that has the task and a worker runs the job once.

A job of scope "all" is spread at the moment it is ready: one part per member of that moment, as one entry, and each
part is from then on a job like any other (lent, retried, cancelled, a dead letter), but only its member may run it.
So nothing here repeats what jobs have anyway. Members without the task or without a worker are reported as skipped; a
member that joins later does not run it. If no member has the task at all the job waits, as any other. When the last
part has ended the job has, and its outcome names every member's.

A member that has just been met, or whose loop has not turned since, has not said yet what it can run. It gets a part
too, which waits until it has: then it runs, or is skipped after all. So is what waits for a member that has the task no
more, or that is about to leave: nobody else may run it, so it would wait for ever. A part that has run before, and
whose task is gone, is lost.

A round of a periodic "all" is skipped at a member that is still busy with an earlier round, so no backlog builds up
there and a slow member does not delay the others.

State: none of its own; a shard keeps which parts of a job are open.
"""

from __future__ import annotations

from ..jobs.shard import Shard
from ..membership.roster import Roster, Row
from ..replication.log import ShardLog, Shards
from ..schema.entries import Done, Spread
from ..schema.records import Ending, whole_of
from ..schema.values import JobId, Life, Outcome, State, Status, part_id


class FanOut:
    """Spreads jobs of scope "all", and ends them with their last part."""

    def __init__(self, roster: Roster, shards: Shards) -> None:
        self._roster = roster
        self._shards = shards

    def settle(self, now_ms: int) -> None:
        """Spread every "all" job that is ready and that some member has the task of; the others wait for one.

        What waits for a member that can't run it ends.
        """
        for log in self._shards.logs:
            if log.frozen or not log.shard.has_all:
                continue
            wanted = log.shard.to_spread()
            self._roster.match(wanted)
            paused = self._roster.pauses.tasks
            able = {work for work in wanted if work[0] in self._roster.specs and work[0] not in paused}
            for job in log.shard.take_to_spread(able):
                self._spread(log, job, now_ms)
            for life in log.shard.pinned:
                self._end_stranded(log, life, now_ms)

    def _spread(self, log: ShardLog, job: JobId, now_ms: int) -> None:
        shard = log.shard
        info = shard.info(job)
        assert info is not None
        work = shard.header_of(job).work
        runs: list[Life] = []
        skipped: list[Life] = []
        for row in self._roster:
            life = row.member.life
            able = (not row.tasks or work in row.runs) and not row.lacks_workers
            able = able and not (info.number and _busy(shard, row, info.task))
            # The part may be live: an older one of the same id, which was a caller's own, that a person tries again.
            able = able and shard.state(part_id(job, life.node)) in (State.ABSENT, State.DEAD)
            (runs if able else skipped).append(life)
        log.append(Spread(job, runs, skipped, now_ms))
        self._end_if_whole(log, job, now_ms)

    def _end_stranded(self, log: ShardLog, life: Life, now_ms: int) -> None:
        """What waits for a member that is known by now not to be able to run it has ended."""
        shard, row = log.shard, self._roster.get(life)
        if row is None:
            return
        leaves = row.lacks_workers and row is not self._roster.mine
        wanted = shard.pinned_tasks(life).keys()
        self._roster.match(wanted)
        paused = self._roster.pauses.tasks
        unable = {it for it in wanted if row.lacks(it[0]) or (row.tasks and it not in row.runs and it[0] not in paused)}
        if not leaves and not unable:
            return
        ended: dict[JobId, Outcome] = {}
        for record in shard.pinned_to(life):
            gone = record.header.work in unable
            if record.parent and (gone or (leaves and not record.attempt)):
                ended[record.job] = Outcome(Status.LOST if record.attempt else Status.SKIPPED)
        if ended:
            log.append(Done(list(ended), list(ended.values()), now_ms))

    def on_ended(self, log: ShardLog, ending: Ending) -> None:
        """A job has ended: if it was the last open part of another, that one ends too."""
        if ending.record.parent:
            self._end_if_whole(log, ending.record.parent, ending.at_ms)

    def _end_if_whole(self, log: ShardLog, job: JobId, now_ms: int) -> None:
        parts = log.shard.parts.get(job)
        if parts is not None and not parts.open:
            log.append(Done([job], [whole_of(list(parts.ended.values()))], now_ms))


def _busy(shard: Shard, row: Row, task: str) -> bool:
    """Whether that member still has a part of an earlier round of the task."""
    return any(
        row.member.life in parts.open.values() and shard.records[job].header.task == task and job in shard.rounds
        for job, parts in shard.parts.items()
    )
