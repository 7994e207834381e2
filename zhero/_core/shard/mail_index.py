"""The index of a shard's mailboxes and parcels. It is derived from the jobs, so it is neither stored nor sent."""

from collections.abc import Callable, Iterable

from zhero._model.schema.ids import JobId
from zhero._model.schema.records import JobRecord
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK

_PRUNED_MIN_COUNT = 1_000


class MailIndex:
    """The jobs of one shard that have letters. Each table can include jobs that have left the shard.

    Attributes:
        owners: The application's jobs that have a mailbox.
        parcels: The jobs of `MESSAGE_TASK`.
        unsent: The parcels that the courier has yet to take, oldest first.
        unconverted: The message jobs of zhero 0.5.0 that the courier has not yet tried to deliver.
    """

    def __init__(self, is_stored: Callable[[JobId], bool]) -> None:
        self._is_stored = is_stored
        self.owners: dict[JobId, None] = {}
        self.parcels: dict[JobId, None] = {}
        self.unsent: dict[JobId, None] = {}
        self.unconverted: set[JobId] = set()
        self._prune_at_count = _PRUNED_MIN_COUNT

    def add(self, record: JobRecord) -> None:
        """Index a job that has just been stored, or whose mailbox has changed."""
        if record.header.task == MESSAGE_TASK:
            self.add_parcels([record.job], is_old=not record.mailbox.size)
        elif record.mailbox.size:
            self.owners[record.job] = None
            self._prune_if_needed()

    def add_parcels(self, jobs: Iterable[JobId], *, is_old: bool = False) -> None:
        for job in jobs:
            self.parcels[job] = self.unsent[job] = None
            if is_old:
                self.unconverted.add(job)
        self._prune_if_needed()

    def has_unconverted(self, is_live: Callable[[JobId], bool]) -> bool:
        if self.unconverted and not any(map(is_live, self.unconverted)):
            self.unconverted.clear()
        return bool(self.unconverted)

    def _prune_if_needed(self) -> None:
        # Finishing a job does not touch the index, so that jobs without mail pay nothing for it.
        if len(self.owners) + len(self.parcels) > self._prune_at_count:
            self.unconverted = set(filter(self._is_stored, self.unconverted))
            tables = self.owners, self.parcels, self.unsent
            self.owners, self.parcels, self.unsent = [dict.fromkeys(filter(self._is_stored, it)) for it in tables]
            self._prune_at_count = _PRUNED_MIN_COUNT + 2 * (len(self.owners) + len(self.parcels))
