"""Keeping the payloads that zhero 0.2.0 cannot receive away from the members that run it.

While such an *old member* is in the cluster, no node accepts an *oversize* payload. But an old member can join, or
return, after a shard has stored one. Until that payload is gone, the shard uses only new members as backups and as
successors.
"""

from __future__ import annotations

from collections.abc import Iterable

from ..jobs.shard import Shard
from ..limits import INLINE_MAX_BYTES, Limits
from ..membership.member_list import Member, MemberList
from ..schema.entries import DeadLettered, Done, Entry, Imported, Put, Replaced, StepCompleted
from ..schema.ids import JobId
from ..schema.old_releases import is_old_release
from ..schema.records import JobRecord
from ..schema.values import JobState


def find_old_member(members: MemberList) -> Member | None:
    """Return a member that cannot receive oversize payloads, or None."""
    return next((member for member in members.others if is_old_release(member.info)), None)


def payload_limit(members: MemberList, limits: Limits) -> int:
    """Return the size of the largest payload that this node allows and that every member can receive."""
    if find_old_member(members) is None:
        return limits.payload_max_bytes
    return min(limits.payload_max_bytes, INLINE_MAX_BYTES)


class OversizeJobs:
    """The jobs of one shard that have an oversize payload. The shard is scanned when they are first needed.

    Attributes:
        is_tracking: Whether `track` must be called with each new log entry.
    """

    def __init__(self, shard: Shard) -> None:
        self._shard = shard
        self._candidates: list[JobId] = []
        self.is_tracking = False

    def excludes(self, member: Member) -> bool:
        """Return whether `member` cannot store the shard."""
        return is_old_release(member.info) and bool(self._current())

    def excludes_worker(self, member: Member) -> bool:
        """Return whether `member` could not receive one of the jobs that are ready to be assigned."""
        if not is_old_release(member.info):
            return False
        records = map(self._shard.peek_record, self._current())
        return any(item and item.state is JobState.READY and len(item.params) > INLINE_MAX_BYTES for item in records)

    def track(self, entry: Entry) -> None:
        """Remember the jobs to which a new log entry may give an oversize payload."""
        match entry:
            case Put():
                self._candidates += [job for job, params in entry.jobs if len(params) > INLINE_MAX_BYTES]
            case Done() if any(len(outcome.result) > INLINE_MAX_BYTES for outcome in entry.outcomes):
                self._candidates += entry.jobs
            case Replaced() if len(entry.params) > INLINE_MAX_BYTES:
                self._candidates.append(entry.job)
            case StepCompleted() | DeadLettered() if len(entry.outcome.result) > INLINE_MAX_BYTES:
                self._candidates.append(entry.job)
            case Imported():
                chunk = entry.chunk
                self._candidates += _oversize_records((*chunk.records, *chunk.dead))
                self._candidates += [item.job for item in chunk.results if len(item.outcome.result) > INLINE_MAX_BYTES]
            case _:
                pass

    def stop_tracking(self) -> None:
        self._candidates, self.is_tracking = [], False

    def _current(self) -> list[JobId]:
        shard = self._shard
        if not self.is_tracking:
            self.is_tracking = True
            if shard.total_bytes > INLINE_MAX_BYTES:  # Large arguments are always stored in records.
                self._candidates = _oversize_records((*shard.records.values(), *shard.dead.values()))
                self._candidates += [job for job, size in shard.results.evictable() if size > INLINE_MAX_BYTES]
        if self._candidates:
            self._candidates = [*filter(self._is_oversize, self._candidates)]
        return self._candidates

    def _is_oversize(self, job: JobId) -> bool:
        record = self._shard.peek_record(job) or self._shard.dead.get(job)
        outcome = self._shard.results.outcome(job)
        has_oversize_result = outcome is not None and len(outcome.result) > INLINE_MAX_BYTES
        return has_oversize_result or (record is not None and bool(_oversize_records((record,))))


def _oversize_records(records: Iterable[JobRecord]) -> list[JobId]:
    return [
        record.job
        for record in records
        if len(record.params) > INLINE_MAX_BYTES or (record.outcome and len(record.outcome.result) > INLINE_MAX_BYTES)
    ]
