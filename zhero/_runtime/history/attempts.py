"""List every attempt of a job: those that a worker or the primary has recorded, and the gaps between them."""

from collections.abc import Iterable, Iterator, Set

from zhero._model.schema.records import Interruption
from zhero._model.schema.values import Failure
from zhero._model.views.models import AttemptView, error_fields
from zhero._model.views.redaction import HIDDEN

from .records import Details, Row, unpack_details
from .views import times_of

GAP_MAX_COUNT = 3
"""The number of consecutive attempts without a record that are listed one by one. More are listed as one."""
_REASONS = {
    Interruption.DIED.value: "its node died",
    Interruption.STOPPED.value: "its node stopped before the job had finished",
    Interruption.LOST.value: "its node did not have the job after a failover",
    Interruption.NOT_STARTED.value: "its node was stopping, and returned the job",
}
_CAUSE_BY_STATUS = {
    **dict.fromkeys(("interrupted", "lost"), Interruption.STOPPED.value),
    "not_started": Interruption.NOT_STARTED.value,
}
"""The causes of the attempts that a stopping worker has recorded itself."""
_NO_RECORD = "a node was killed before it had stored the record, or the history has dropped it"


def attempt_views(
    rows: Iterable[Row], last_number: int, sensitive: Set[str], *, is_open: bool
) -> tuple[AttemptView, ...]:
    """Return a job's attempts up to `last_number`, oldest first.

    Args:
        rows: The job's rows, newest first.
        sensitive: The names of the job's arguments that are sensitive now.
        is_open: Whether the last attempt is still assigned to a worker, and may therefore have no record yet.
    """
    attempts: list[AttemptView] = []
    recorded = _recorded(rows, last_number)
    for number, (row, details) in sorted(recorded.items()):
        attempts += _gap(attempts[-1].number + 1 if attempts else 1, number)
        attempts.append(_view(row, details, sensitive, _has_saved(details, attempts[-1] if attempts else None)))
    return (*attempts, *_gap(max(recorded, default=0) + 1, last_number + (not is_open)))


def _recorded(rows: Iterable[Row], last_number: int) -> dict[int, tuple[Row, Details]]:
    """Return the best record of each attempt. The worker knows more than the primary, which may record it as well."""
    found: dict[int, tuple[Row, Details]] = {}
    enqueued_at_ms = 0
    for row in rows:
        details: Details = unpack_details(row.details)
        # An ending describes an attempt only if the job ended on a worker whose name is known.
        if not 0 < details.attempt <= last_number or not (details.attempt_status or details.node):
            continue
        known = found.get(details.attempt)
        if known is None:
            # The attempts of one job descend, apart from a record that the primary has written late.
            if found and details.attempt > min(found) and not _is_same_job(details, enqueued_at_ms):
                break  # It belongs to an earlier job with the same application-chosen id.
            found[details.attempt], enqueued_at_ms = (row, details), details.enqueued_at_ms
        elif _rank(details) > _rank(known[1]) and _is_same_job(details, known[1].enqueued_at_ms):
            found[details.attempt] = row, details
    return found


def _is_same_job(details: Details, enqueued_at_ms: int) -> bool:
    # Each primary converts the time to its own clock. An id cannot be reused within a second, the lowest `id_ttl`.
    return abs(details.enqueued_at_ms - enqueued_at_ms) < 1_000


def _rank(details: Details) -> int:
    if details.interruption:  # A node knows that it is stopping. After its restart, it can only assume that it died.
        return 3 if details.interruption == Interruption.STOPPED.value else 2
    # A worker that returns after it was declared dead cancels its obsolete run.
    return {"": 0, "cancelled": 1}.get(details.attempt_status, 4)


def _has_saved(details: Details, previous: AttemptView | None) -> bool:
    """Return whether an interrupted attempt has saved a step or a checkpoint, which proves that it had started."""
    if previous is None:
        return details.saved_at_ms > 0
    return previous.ended_at is not None and details.saved_at_ms > 1000 * previous.ended_at.timestamp()


def _view(row: Row, details: Details, sensitive: Set[str], has_saved: bool) -> AttemptView:
    failure, log, status = details.failure, details.log, details.attempt_status or row.status
    if not sensitive <= set(details.sensitive):  # A later deploy has marked a value that these texts may contain.
        failure, log = failure and Failure(failure.kind, HIDDEN), []
    reason = _REASONS.get(details.interruption or _CAUSE_BY_STATUS.get(details.attempt_status, ""))
    if reason and details.duration_us < 0 and status == "interrupted" and not has_saved:
        reason += "; it is not known whether the job had started"
    return AttemptView(
        details.attempt,
        details.node or None,
        *times_of(row, details),
        None if details.duration_us < 0 else details.duration_us / 1000,
        status,
        **error_fields(failure),
        log=tuple(log),
        reason=reason,
    )


def _gap(first: int, end: int) -> Iterator[AttemptView]:
    """Describe the attempts from `first` up to, but not including, `end`."""
    if end - first > GAP_MAX_COUNT:
        yield AttemptView(
            end - 1, None, None, None, None, "unknown", reason=f"the history has no attempts {first} to {end - 1}"
        )
    else:
        yield from (
            AttemptView(number, None, None, None, None, "unknown", reason=_NO_RECORD) for number in range(first, end)
        )
