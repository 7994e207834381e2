"""The merge of jobs that have no origin, such as those from zhero 0.2.0. Only its id identifies such a job."""

from collections.abc import Container
from dataclasses import replace
from itertools import filterfalse

from zhero._model.schema.ids import JobId
from zhero._model.schema.records import Chunk

from ..shard.shard import Shard


class JobsWithoutOrigin:
    """The jobs without an origin that only one side of a merge has.

    Args:
        is_included: Whether the target has had every job of the source.
        has_diverged: Whether both sides have continued one log, so that either may have finished a job of the other.
        common: The jobs of the source that no chunk contains.
    """

    def __init__(self, target: Shard, *, is_included: bool, has_diverged: bool, common: Container[JobId] = ()) -> None:
        self._target, self._is_included, self._has_diverged = target, is_included, has_diverged
        local = filterfalse(target.lineage.origins.__contains__, target.jobs.live() if has_diverged else ())
        self._only_in_target = {job: None for job in local if job not in common}
        self._only_in_source: list[JobId] = []
        self._source_id_count = 0

    def prepare(self, chunk: Chunk) -> Chunk:
        """Return `chunk` without the jobs that have finished in the target. The target remembers the other ids."""
        self._source_id_count += len(chunk.keyed_ids)
        for job in chunk.jobs if self._only_in_target else ():
            self._only_in_target.pop(job, None)
        if len(chunk.origins) >= len(chunk.ready) + len(chunk.delayed) + len(chunk.records) + len(chunk.dead):
            return chunk
        others = {job for job, _, _ in chunk.origins} | {it.job for it in (*chunk.records, *chunk.dead) if it.parent}
        jobs = (*chunk.jobs, *[record.job for record in chunk.dead])
        new = {job for job in jobs if not (job in others or job in self._target)}
        if self._is_included:
            return chunk.filtered(lambda job: job not in new, [schedule.task for schedule in chunk.schedules])
        self._only_in_source += sorted(new) if self._has_diverged else ()
        return replace(chunk, keyed=[*chunk.keyed, *sorted(new.difference(chunk.keyed))])

    def undecided(self, now_ms: int) -> list[JobId]:
        """Return the jobs whose ids the other side may have forgotten since it finished them, by age or by count."""
        shard, limits = self._target, self._target.limits
        sides = (self._only_in_source, shard.results.keyed_id_count), (self._only_in_target, self._source_id_count)
        return [
            job
            for jobs, id_count in sides
            for job in jobs
            if (info := shard.info(job)) is not None
            and (id_count >= limits.ids_max_count or info.enqueued_at_ms < now_ms - limits.id_ttl_ms)
        ]
