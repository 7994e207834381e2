"""Aliases: ids that refer to another job, because deduplication has merged their own job into it.

A job's aliases are stored with the job, and then with its result, so they can be looked up exactly as long as the job's
own id. They are packed into one `bytes` value, oldest first.
"""

from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import ALIASES_MAX_COUNT

_ID_BYTES = 16


def unpack_aliases(aliases: bytes) -> list[JobId]:
    return [JobId(int.from_bytes(aliases[at : at + _ID_BYTES])) for at in range(0, len(aliases), _ID_BYTES)]


class AliasIndex:
    """A map from each alias to the job that it refers to."""

    def __init__(self) -> None:
        self.jobs: dict[JobId, JobId] = {}

    def add(self, job: JobId, aliases: bytes) -> None:
        self.jobs.update(dict.fromkeys(unpack_aliases(aliases), job))

    def remove(self, job: JobId, aliases: bytes) -> None:
        for alias in unpack_aliases(aliases):
            if self.jobs.get(alias) == job:
                del self.jobs[alias]

    def extend(self, job: JobId, aliases: bytes, alias: JobId) -> bytes:
        """Make `alias` refer to `job`, and return the job's new aliases. If there are too many, drop the oldest."""
        if self.jobs.get(alias) == job:
            return aliases
        if len(aliases) >= ALIASES_MAX_COUNT * _ID_BYTES:
            self.remove(job, aliases[:_ID_BYTES])
            aliases = aliases[_ID_BYTES:]
        self.jobs[alias] = job
        return aliases + alias.to_bytes(_ID_BYTES)
