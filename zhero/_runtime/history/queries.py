"""Query the history of the whole cluster.

A query has two rounds. First every member writes its buffers and lists its stores. Then each store is read once,
through one of the members that share it.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Set
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from zhero._model.schema.ids import NO_JOB, JobId, format_job_id, parse_job_id, step_id
from zhero._model.schema.members import MemberInfo
from zhero._model.schema.payloads import CarriedHeaders
from zhero._model.schema.records import Interruption
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.schema.tags import Tags
from zhero._model.schema.values import UNFINISHED_STATES, Failure, JobState
from zhero._model.views.job_notes import represents_others
from zhero._model.views.models import AttemptView, JobView, error_fields, to_datetime
from zhero._model.views.redaction import HIDDEN
from zhero._system.concurrency.blocking import in_thread
from zhero._system.errors import ParamsInvalid

from ..executor.failures import escape_surrogates
from . import records
from .records import Children, Details, Find, Reply, Request, Row, Search, Series, unpack_details
from .transport import Ask, ask_member, ask_members
from .views import HistoryPage, LastRuns, Timeline, job_view, saved_step_views, timeline_view, times_of

FIND_MAX_COUNT = 1_000
"""The number of rows of one job after which a lookup stops reading a store. The newest rows are read first."""
VIEWS_PER_ITERATION = 100
"""The number of views that a query builds before it lets other coroutines run."""

_Continuation = Callable[[list[Reply]], Request | None]
"""Takes the replies of a store so far, and returns the request for the rest, or None if they are enough."""


class Stores:
    """The stores of the cluster at the start of one query.

    Attributes:
        silent: The names of the members that have not replied, or whose store has failed.
        on_disk: Whether any store is a file.
    """

    def __init__(self, ask: Ask) -> None:
        self._ask = ask
        self._readers: dict[str, list[MemberInfo]] = {}
        self.silent: set[str] = set()
        self.on_disk = False

    def __len__(self) -> int:
        return len(self._readers)

    @classmethod
    async def of_cluster(cls, ask: Ask, tags: Tags = ()) -> Stores:
        """List the stores. With `tags`, a member whose release would ignore them counts as silent."""
        stores = cls(ask)
        replies, silent = await ask_members(ask, Request())
        stores.silent.update(silent, [member.name for member, reply in replies if reply.error])
        for member, reply in sorted(replies, key=lambda item: item[1].is_leaving):
            for store in reply.stores:
                stores.on_disk |= store.on_disk
                if tags and not store.knows_tags:
                    stores.silent.add(member.name)
                elif store.on_disk or not store.is_empty:
                    stores._readers.setdefault(store.id, []).append(member)
        return stores

    async def read(self, request: Request, continuation: _Continuation) -> list[Reply]:
        """Send a request to every store, and return all replies."""
        reads = [self._read_store(replace(request, store=store), continuation) for store in self._readers]
        results = await asyncio.gather(*reads, return_exceptions=True)
        replies: list[Reply] = []
        for result in results:
            if isinstance(result, BaseException):
                raise result
            replies += result
        return replies

    async def _read_store(self, request: Request, continuation: _Continuation) -> list[Reply]:
        replies: list[Reply] = []
        readers = self._readers[request.store]
        for member in readers[:2]:  # A second member helps if the first one has just stopped.
            while (reply := await ask_member(self._ask, request, member)) is not None and not reply.error:
                replies.append(reply)
                rest = continuation(replies) if reply.has_more else None
                if rest is None:
                    return replies
                request = replace(rest, store=request.store)
        self.silent.update(member.name for member in readers[:2])
        return replies


def _newest_first(replies: Iterable[Reply]) -> list[Row]:
    """Return the rows of the replies. A row that is being handed over can be in two stores, but is returned once."""
    rows = {row.position: row for reply in replies for row in reply.batch.rows}
    return [rows[position] for position in sorted(rows, reverse=True)]


async def _build_views(rows: list[Row]) -> list[JobView]:
    views: list[JobView] = []
    for row in rows:
        views.append(job_view(row))
        if not len(views) % VIEWS_PER_ITERATION:
            await asyncio.sleep(0)
    return views


async def search(ask: Ask, query: Search, parent: str | None, *, tags: Tags = ()) -> HistoryPage:
    """Return one page of finished jobs.

    Args:
        parent: The id of the job that they belong to or were enqueued by.
        tags: Tags that they must all have, in addition to those of `query`.
    """
    query = replace(query, tags=query.tags + tags)
    stores = await Stores.of_cluster(ask, query.tags)
    if parent is not None:
        found = await _find(stores, parse_job_id(parent), parent)
        children = dict.fromkeys(
            row.children[start : start + 16] for row in found.rows for start in range(0, len(row.children), 16)
        )
        job = found.rows[0].job if found.rows else (parse_job_id(parent) or 0).to_bytes(16)
        query = replace(query, parent=job, children=[*children][: 10 * FIND_MAX_COUNT])
    if query.text and len(stores) > 1 and query.statuses != [""]:  # A retry may have run on another host.
        attempts = _newest_first(await _search_stores(stores, attempts_search(query, FIND_MAX_COUNT)))
        query = replace(
            query, retried=[*{(row.job, records.unpack_details(row.details).sensitive) for row in attempts}]
        )
    # Request one more, to learn whether there is another page.
    replies = await _search_stores(stores, replace(query, limit=query.limit + 1))
    rows = _newest_first(replies)
    more = str(rows[query.limit - 1].position) if len(rows) > query.limit else None
    dropped = sum(reply.dropped for reply in replies)
    # A file that began later than the others lacks nothing, but one that has deleted rows does.
    oldest_at_ms = min(filter(None, [reply.oldest_at_ms for reply in replies]), default=0)
    kept_since = to_datetime(max([oldest_at_ms, *[reply.deleted_until_ms for reply in replies]]))
    views = await _build_views(rows[: query.limit])
    return HistoryPage(views, more, sorted(stores.silent), dropped, stores.on_disk, kept_since)


def attempts_search(query: Search, limit: int) -> Search:
    """Return the search for the attempts that did not end their job, by the task, queue, tags and text of `query`."""
    search = Search(limit, 0, query.before, query.task, query.queue, statuses=[""], is_brief=True)
    return replace(search, text=query.text, typed_text=query.typed_text, tags=query.tags)


async def _search_stores(stores: Stores, query: Search) -> list[Reply]:
    def continuation(replies: list[Reply]) -> Request:
        remaining = query.limit - sum(len(reply.batch.rows) for reply in replies)
        replies[-1].dropped = 0  # The next reply repeats this count.
        return Request(search=replace(query, limit=remaining, before=replies[-1].batch.rows[-1].position))

    return await stores.read(Request(search=query), continuation)


class Found(NamedTuple):
    """What the history has of one job: its rows, newest first, and the id of the job that has enqueued it."""

    rows: list[Row]
    enqueued_by: str | None
    silent: list[str]

    def _endings(self) -> Iterator[Row]:
        """Yield the rows that have ended the job, newest first."""
        success = next((row for row in self.rows if row.status == "succeeded"), None)
        succeeded_at_ms = 0 if success is None else (success.position >> records.POSITION_SHIFT) // 1_000
        for row in self.rows:
            # A success outranks the ending on a node that did not know of it. A reused id was enqueued later.
            is_other_ending = success is not None and row.status and row.status != "succeeded"
            if is_other_ending and records.unpack_details(row.details).enqueued_at_ms < succeeded_at_ms:
                continue
            if row.status:
                yield row

    def ending(self) -> Row | None:
        """Return the row with which the job last finished, or None."""
        return next(self._endings(), None)

    def finished_view(self) -> JobView | None:
        """Return the view of the job when it last finished, or None if it has no stored ending."""
        ending = self.ending()
        if ending is None:
            return None
        return self.complete(replace(job_view(ending), steps=saved_step_views(ending)))

    def result_step(self) -> JobId | None:
        """Return the step whose result is that of the finished job, if the job is a workflow that has succeeded."""
        ending = next(self._endings())
        step = records.unpack_details(ending.details).step
        if ending.status != "succeeded" or step is None or not step.inputs:
            return None
        return step_id(step.flow, step.inputs[0].steps[0])

    def own_queue(self) -> str | None:
        """Return the queue that was chosen for the finished job itself, or None if the job followed its task."""
        ending = next(self._endings())
        return ending.queue if records.unpack_details(ending.details).has_own_queue else None

    def headers(self) -> CarriedHeaders | None:
        """Return the context of the finished job, or None if it was not stored."""
        details: records.Details = records.unpack_details(next(self._endings()).details)
        return details.headers

    def complete(self, view: JobView) -> JobView:
        """Return the view with the job's attempts and origin."""
        sensitive = {name for name, value in view.params.items() if value is HIDDEN}
        is_open = view.state in (JobState.ASSIGNED.value, JobState.RUNNING.value)
        # Without any row, the history is off or does not reach back far enough.
        has_attempts = bool(self.rows) and not represents_others(view)
        attempts = attempt_views(self.rows, view.attempt, sensitive, is_open=is_open) if has_attempts else ()
        # The cluster forgets the name of a member that has gone, and the view then has a part of its id.
        is_finished = view.state not in UNFINISHED_STATES
        if is_finished and attempts and (last := attempts[-1]).number == view.attempt and last.ended_at:
            view = replace(view, started_at=last.started_at or view.started_at, node=last.node)
        return replace(view, attempts=attempts, enqueued_by=self.enqueued_by)


async def finished_view(ask: Ask, found: Found) -> JobView | None:
    """Return `found.finished_view()`, with the result of a workflow, which is stored only with one of its steps."""
    view, step = found.finished_view(), await find_result_step(ask, found)
    last = None if step is None else step.finished_view()
    if view is None or last is None or not last.has_result:
        return view
    return replace(view, result=last.result, has_result=True, is_truncated=last.is_truncated)


async def find_result_step(ask: Ask, workflow: Found) -> Found | None:
    """Return the rows of the finished step whose result is that of a workflow, or None."""
    if workflow.ending() is None or (job := workflow.result_step()) is None:
        return None
    step = await find(ask, job)
    view, last = workflow.finished_view(), step.finished_view()
    # An earlier workflow can have had the same custom id, and therefore the same ids for its steps.
    return step if view is not None and last is not None and _is_enqueued_with(last, view) else None


def _is_enqueued_with(step: JobView, workflow: JobView) -> bool:
    # Each primary converts the time to its own clock. An id cannot be reused within a second, the lowest `id_ttl`.
    if step.enqueued_at is None or workflow.enqueued_at is None:
        return False
    return (workflow.enqueued_at - step.enqueued_at).total_seconds() < 1


async def find(ask: Ask, job: JobId | None, key: str = "") -> Found:
    """Look up a job by its internal id, or else the latest job with the id that the application chose.

    Raises:
        ParamsInvalid: Jobs of several tasks have the id `key`.
    """
    return await _find(await Stores.of_cluster(ask), job, key)


async def _find(stores: Stores, job: JobId | None, key: str, task: str | None = None) -> Found:
    request = Find(b"" if job is None else job.to_bytes(16), escape_surrogates(key[:1_000]))

    def continuation(replies: list[Reply]) -> Request | None:
        if sum(len(reply.batch.rows) for reply in replies) >= FIND_MAX_COUNT:
            return None
        return Request(find=replace(request, before=replies[-1].batch.rows[-1].position))

    replies = await stores.read(Request(find=request), continuation)
    rows = [row for row in _newest_first(replies) if task in (None, row.task)]
    if rows and all(row.job != request.job for row in rows):
        latest = {row.task: JobId(int.from_bytes(row.job)) for row in reversed(rows)}  # A freed id has several jobs.
        if len(latest) == 1:  # The job that has enqueued it knows only its internal id.
            return await _find(stores, latest[rows[0].task], "")
        candidates = ", ".join(f"{format_job_id(job)} ({name})" for name, job in latest.items())
        raise ParamsInvalid(
            f"jobs of several tasks have the id {key!r}; use one of these generated ids instead: {candidates}"
        )
    enqueued_by = next((reply.enqueued_by for reply in replies if reply.enqueued_by), None)
    return Found([row for row in rows if row.job == request.job], enqueued_by, sorted(stores.silent))


async def children_of(ask: Ask, job: JobId) -> tuple[list[JobId], list[str]]:
    """Return the ids of a job's direct children, and the names of the members that have not replied.

    The children are the recorded parts of a workflow or a broadcast, and the jobs that a recorded attempt has invoked
    or enqueued, whether or not those have finished. The erasure of a job removes this record.
    """
    stores, parent = await Stores.of_cluster(ask), job.to_bytes(16)
    replies = await stores.read(
        Request(children=Children(parent)),
        lambda replies: Request(children=Children(parent, replies[-1].children[-16:])),
    )
    ids = b"".join([reply.children for reply in replies])
    children = {JobId(int.from_bytes(ids[start : start + 16])) for start in range(0, len(ids), 16)}
    return sorted(children - {job}), sorted(stores.silent)


async def last_endings(ask: Ask, jobs: Collection[JobId]) -> tuple[dict[JobId, JobView], list[str]]:
    """Return the last ending of up to 1,000 jobs, and the names of the members that have not replied."""
    stores, ids = await Stores.of_cluster(ask), [job.to_bytes(16) for job in jobs]
    # A search takes ids only together with a parent, and no job has the parent NO_JOB.
    query = Search(10 * FIND_MAX_COUNT, parent=NO_JOB.to_bytes(16), children=ids, is_brief=True)
    rows = {JobId(int.from_bytes(row.job)): row for row in reversed(_newest_first(await _search_stores(stores, query)))}
    return dict(zip(rows, await _build_views([*rows.values()]), strict=True)), sorted(stores.silent)


async def endings_with_text(ask: Ask, query: Search) -> list[tuple[bytes, Details]]:
    """Return the ids and details of the newest jobs that match a search of attempts, and may have failed attempts."""
    replies = await _search_stores(await Stores.of_cluster(ask, query.tags), replace(query, statuses=[]))
    endings = [(row, records.unpack_details(row.details)) for row in _newest_first(replies)]
    return [(row.job, details) for row, details in endings if row.status != "succeeded" or details.attempt > 1]


async def count_by_status(ask: Ask, query: Search, *, tags: Tags = ()) -> Counter[str] | None:
    """Return the number of finished jobs with each status, or None if a store has not counted its jobs."""
    query = replace(query, tags=query.tags + tags)
    stores = await Stores.of_cluster(ask, query.tags)
    counts = Counter[str]()
    for reply in await stores.read(Request(count=query), lambda replies: None):
        counts.update(reply.counts)
    return None if stores.silent else counts


async def last_runs(ask: Ask, *, tags: Tags = ()) -> LastRuns:
    """Return the last finished job of each schedule, among the jobs that have all of the `tags`."""
    stores = await Stores.of_cluster(ask, tags)
    replies = await stores.read(
        Request(last_runs=records.LastRuns(tags=tags)),
        lambda replies: Request(last_runs=records.LastRuns(replies[-1].batch.rows[-1].schedule, tags)),
    )
    newest = {row.schedule: row for row in reversed(_newest_first(replies))}
    views = await _build_views([newest[name] for name in sorted(newest)])
    return LastRuns(dict(zip(sorted(newest), views, strict=True)), sorted(stores.silent))


async def timeline(ask: Ask, series: Series) -> Timeline:
    """Return the counts and percentiles of each period."""
    stores = await Stores.of_cluster(ask)
    replies = await stores.read(
        Request(series=series),
        lambda replies: Request(series=replace(series, first_s=replies[-1].batch.periods[-1].at_s + series.step_s)),
    )
    build = partial(
        timeline_view,
        range(series.first_s, series.last_s + 1, series.step_s),
        [period for reply in replies for period in reply.batch.periods],
        [start for reply in replies for start in reply.batch.starts],
        sorted(stores.silent),
        stores.on_disk,
    )
    return await in_thread("zhero-history", build)


async def with_attempts(ask: Ask, view: JobView) -> JobView:
    """Return the view of an unfinished job or a failed job, with what the history has recorded of it."""
    if view.status is None and view.attempt <= 1:  # No attempt has finished yet, so the history is not needed.
        return view
    found = await _find(await Stores.of_cluster(ask), parse_job_id(view.id), view.id, view.name)
    finished = found.finished_view() if view.state == "dead" else None
    return replace(found.complete(view), can_run_again=finished is not None and finished.can_run_again)


def why_not_again(view: JobView) -> str:
    """Explain why `view.can_run_again` is false for a finished job."""
    if view.name == WORKFLOW_TASK or (view.step is not None and view.step.each):
        return "it stands for several jobs of a workflow; enqueue the workflow again"
    if view.step is not None and not view.attempt:
        return "it never received the results of the earlier steps of its workflow"
    if view.scope == "all" and view.parent is not None:
        return f"it is a part of a broadcast; run the broadcast {view.parent} again"
    if HIDDEN in view.params.values() or not view.is_truncated:
        return "its sensitive arguments were not stored; enqueue it with these arguments"
    return "its arguments were too large to store in full; enqueue it with these arguments"


# --- attempts ---------------------------------------------------------------------------------------------------------
# List every attempt of a job: those that a worker or the primary has recorded, and the gaps between them.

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
