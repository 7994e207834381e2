"""The results of an export and of an import."""

from __future__ import annotations

from zhero._system.lazy_dataclass import dataclass


@dataclass(frozen=True, slots=True)
class ExportSummary:
    """What an export has written, or what an import has added.

    Attributes:
        id: The id of the export, as 32 hexadecimal digits.
        jobs: The number of unfinished jobs. A workflow and each of its unfinished steps count as one job each.
        dead_letters: The number of permanently failed jobs.
        schedules: The number of periodic tasks and dynamic schedules.
        pauses: The number of pause rules.
        held: How many of the jobs wait for an operator, such as at-most-once jobs that may have started.
        warnings: Messages for the operator.
        overrides: The number of overrides of limits.
    """

    id: str
    jobs: int = 0
    dead_letters: int = 0
    schedules: int = 0
    pauses: int = 0
    held: int = 0
    warnings: tuple[str, ...] = ()
    overrides: int = 0


@dataclass(frozen=True, slots=True)
class ImportSummary:
    """The result of an import.

    Attributes:
        added: What the import has added to the cluster.
        is_repeated: Whether the cluster had already imported this export, so that nothing was added.
        skipped: The number of jobs and failed jobs that the cluster already has, or has finished.
        paused: The names of the tasks that `paused=True` has paused.
        merged: How many of the skipped jobs are unique jobs whose place a duplicate in the cluster takes.
        replaced: The number of unfinished unique jobs in the cluster whose place an imported job takes.
    """

    added: ExportSummary
    is_repeated: bool = False
    skipped: int = 0
    paused: tuple[str, ...] = ()
    merged: int = 0
    replaced: int = 0
