"""A shard's record of the exports that it has imported, and the index of the parts that it is importing.

Each part of an export is stored in a *row*: a job of `RESTORE_TASK` that is never due. Rows are therefore replicated,
journaled and handed off like any other job. A *receipt* commits all rows of one upload (see `calls/restores.py`).

The receipts form a set that only grows, until the oldest is forgotten. Merging two such sets is commutative,
associative and idempotent.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from zhero._model.schema.ids import NO_JOB, JobId, format_job_id, parse_job_id
from zhero._model.schema.records import JobRecord, RestoreReceipt

RECEIPTS_MAX_COUNT = 1_000
"""How many imported exports a cluster remembers. The oldest is forgotten first."""


class PartKey(NamedTuple):
    """The identity of a staged part. It is stored as the `key` in the header of the part's row."""

    export: JobId
    upload: JobId
    number: int

    @property
    def text(self) -> str:
        return f"{format_job_id(self.export)}{format_job_id(self.upload)}{self.number}"

    @classmethod
    def parse(cls, text: str) -> PartKey:
        """Parse `text`. An invalid key belongs to an upload that is never committed, so its row expires."""
        export, upload, number = parse_job_id(text[:32]), parse_job_id(text[32:64]), text[64:80]
        return cls(export or NO_JOB, upload or NO_JOB, int(number) if number.isdecimal() else 0)


class RestoreTable:
    """The receipts and the staged parts of one shard.

    Args:
        records: The shard's job records. A row that is no longer among them has been removed.

    Attributes:
        receipts: The committed uploads, oldest first.
        indexed: The rows by id. It may include removed rows; `rows` does not.
    """

    def __init__(self, records: Mapping[JobId, JobRecord]) -> None:
        self._records = records
        self.receipts: list[RestoreReceipt] = []
        self.indexed: dict[JobId, PartKey] = {}

    def add_row(self, row: JobRecord) -> None:
        """Index a job of `RESTORE_TASK`."""
        if len(self.indexed) > 2 * len(self._records):  # Nothing else removes old rows from the index of a replica.
            self.rows()
        self.indexed[row.job] = PartKey.parse(row.header.key)

    def merge(self, receipts: Iterable[RestoreReceipt]) -> None:
        """Add the receipts of a log entry or of another shard."""
        self.receipts = sorted({*self.receipts, *receipts})[-RECEIPTS_MAX_COUNT:]

    def upload_of(self, export: JobId) -> JobId:
        """Return the first committed upload of an export, or `NO_JOB` if the export was not imported."""
        return next((receipt.upload for receipt in self.receipts if receipt.export == export), NO_JOB)

    def rows(self) -> dict[JobId, PartKey]:
        """Return the rows that are in the shard. Listings and counts leave them out."""
        if self.indexed:
            self.indexed = {job: key for job, key in self.indexed.items() if job in self._records}
        return self.indexed

    def committed_rows(self) -> dict[JobId, PartKey]:
        """Return the rows of committed uploads. While there are any, the shard has only a part of an export."""
        uploads = {receipt.upload for receipt in self.receipts} if self.indexed else ()
        return {job: key for job, key in self.rows().items() if key.upload in uploads}
