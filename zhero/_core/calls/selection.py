"""The filters of a job listing, applied to the jobs of a shard with as little work per job as possible."""

from collections.abc import Iterator, Sequence
from itertools import batched

from zhero._model.rules.codec import Codec
from zhero._model.rules.matcher import Matcher
from zhero._model.rules.policies import work_of
from zhero._model.rules.search import STORED_STATES_BY_STAGE, TextSearch, is_selected, stage_of
from zhero._model.schema.ids import JobId
from zhero._model.schema.records import PREFIX_BYTES
from zhero._model.schema.requests import ListJobs
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK, SCHEDULE_TASK
from zhero._model.schema.values import QUEUE_BY_STATE, JobInfo, JobState

from ..shard.job_info import sensitive_names
from ..shard.shard import Shard

_INFO_COST = 15
_SCANNED_BYTES_PER_COST, _DECODED_BYTES_PER_COST = 200, 4


class Selection:
    """The jobs that a `ListJobs` call asks for."""

    def __init__(self, call: ListJobs, codec: Codec) -> None:
        self.call = call
        self._matcher = Matcher(call.selector, codec)
        # An external id can look like `name=value`, which a search would take for an argument.
        text = call.text[max(0, call.text.find("=")) :] if call.is_external_id else call.text
        self._search = TextSearch(text, codec.values.search(text), includes_names=call.searches_names) if text else None
        self._states = [
            state
            for state, queue in QUEUE_BY_STATE.items()
            if call.queue in ("", queue.value)
            and (not call.stage or state in STORED_STATES_BY_STAGE.get(call.stage, ()))
        ]
        self._is_by_state = bool(call.queue or call.stage)
        self._hidden: set[JobId] = set()  # of the shard that is being scanned
        self._cost = 0

    def candidates(self, shard: Shard) -> list[JobId]:
        """Return the ids of the jobs to pass to `narrow`. This only copies ids, which is fast even for a million."""
        self._hidden = set() if self.call.task == MESSAGE_TASK else shard.hidden_rows()
        if self.call.is_external_id and shard.jobs.external_ids is not None:
            return shard.jobs.external_ids.find(self.call.text)
        if self.call.dead or not self._is_by_state:
            return shard.jobs.all_jobs(dead=self.call.dead)
        if self.call.task == SCHEDULE_TASK:  # Each status counts these rows, and the index spares it a scan.
            return [
                row for name in shard.dynamic_schedules.names() for row in shard.dynamic_schedules.active_rows(name)
            ]
        ready = shard.jobs.ready if JobState.READY in self._states else ()
        # A job that has run has a record, so the packed jobs are neither retrying nor suspended.
        has_packed = JobState.DELAYED in self._states and self.call.stage in ("", "scheduled")
        delayed = shard.jobs.delayed if has_packed else ()
        return [*ready, *delayed, *shard.jobs.recorded_jobs()]

    def header_filter(self, shard: Shard) -> HeaderFilter:
        return HeaderFilter(shard, self._matcher)

    def narrow(self, shard: Shard, jobs: Sequence[JobId], found: list[JobId]) -> Iterator[None]:
        """Add the `jobs` that pass all filters but `header_filter` to `found`. Yield whenever the loop must run."""
        # Completed workflow steps are still stored, but count as finished.
        for excluded in filter(None, (self._hidden, shard.steps.completed)):
            jobs = [job for job in jobs if job not in excluded]
        if self.call.stage or (self.call.queue_name and not self.call.dead):
            jobs = [job for job in jobs if self._is_in_stage_and_queue(shard, job)]
        elif self._is_by_state and not self.call.dead:
            jobs = [job for job in jobs if shard.jobs.state(job) in self._states]
        if self._search is None and not self._matcher.has_params:
            found += jobs
            return
        for job in jobs:
            if self._has_params(shard, job) and (self._search is None or self._has_text(shard, job, self._search)):
                found.append(job)
            if self._cost > STEP_COST:
                self._cost = 0
                yield

    def includes(self, info: JobInfo) -> bool:
        """Check all filters but the text for a job, which may have changed since the job's id was collected."""
        call = self.call
        if (info.state is JobState.DEAD) is not call.dead or info.state is JobState.BROADCAST:
            return False
        if call.task not in (None, info.task) or (self._is_by_state and info.state not in self._states):
            return False
        if not (self._matcher.matches_tags(info.carried) and self._matcher.matches_params(info.params, info.sensitive)):
            return False
        return is_selected(call, info.task, info.queue, stage_of(info.state, info.attempt, info.outcome))

    def includes_upcoming(self, info: JobInfo) -> bool:
        """Check all filters for the next run of a periodic task, which is in no shard yet."""
        return self.includes(info) and (self._search is None or self._search.matches(info, is_error_redacted=True))

    def _is_in_stage_and_queue(self, shard: Shard, job: JobId) -> bool:
        packed = shard.jobs.ready.get(job) or shard.jobs.delayed.get(job)
        if packed is not None:
            header, state = shard.jobs.headers.header_of(packed), shard.jobs.state(job)
            stage = stage_of(state, 0, None)
        elif (record := shard.jobs.peek_record(job)) is not None:
            header, state = record.header, record.state
            stage = stage_of(state, record.attempt, shard.jobs.step_outcome(job) or record.outcome)
        else:
            return False
        queue = (work_of(header, shard.queue.policies)[2] or header.queue) if self.call.queue_name else ""
        return state in self._states and is_selected(self.call, header.task, queue, stage)

    def _has_params(self, shard: Shard, job: JobId) -> bool:
        if not self._matcher.has_params:
            return True
        if (packed := shard.jobs.ready.get(job) or shard.jobs.delayed.get(job)) is not None:
            header, params = shard.jobs.headers.header_of(packed), packed[PREFIX_BYTES:]
        elif (record := shard.jobs.peek_record(job) or shard.dead.get(job)) is not None:
            header, params = record.header, record.params
        else:
            return False
        self._cost += 5 + len(params) // _DECODED_BYTES_PER_COST
        return self._matcher.matches_params(params, sensitive_names(header, params, shard.queue.policies))

    def _has_text(self, shard: Shard, job: JobId, search: TextSearch) -> bool:
        packed = shard.jobs.ready.get(job) or shard.jobs.delayed.get(job)
        if packed is not None:
            header, params = shard.jobs.headers.header_of(packed), packed[PREFIX_BYTES:]
            self._cost += 2 + len(params) // _SCANNED_BYTES_PER_COST
            if search.is_in_names(job, header.task, header.key):
                return True
            if not search.params.may_match(params):
                return False
            self._cost += 5 + len(params) // _DECODED_BYTES_PER_COST
            return search.params.matches(params, sensitive_names(header, params, shard.queue.policies))
        info = shard.info(job)
        if info is None:
            return False
        self._cost += _INFO_COST + len(info.params) // _DECODED_BYTES_PER_COST
        header = (shard.dead.get(job) or shard.jobs.record_of(job)).header
        return search.matches(info, is_error_redacted=info.sensitive == header.sensitive)


# --- header filter ----------------------------------------------------------------------------------------------------

STEP_COST = 4_000
"""The work in one iteration of the event loop. The unit is about a microsecond."""
_PART_COUNT = 500
_PACKED_JOBS_PER_COST, _HEADER_COST = 5, 2


class HeaderFilter(dict[bytes, bool]):
    """Whether the jobs of one shard match, by the first four bytes of a packed job. A header is examined on demand."""

    def __init__(self, shard: Shard, matcher: Matcher) -> None:
        super().__init__()
        self._shard, self._matcher = shard, matcher
        self._cost = 0

    def __missing__(self, prefix: bytes) -> bool:
        shard = self._shard
        self._cost += _HEADER_COST
        self[prefix] = matches = self._matcher.matches_header(
            shard.jobs.headers.header_of(prefix), shard.queue.policies
        )
        return matches

    def narrow(self, jobs: Sequence[JobId], found: list[JobId]) -> Iterator[None]:
        """Add the matching `jobs` to `found`. Yield whenever the event loop must run."""
        for part in batched(jobs, _PART_COUNT, strict=False):
            ready, delayed = self._shard.jobs.ready.get, self._shard.jobs.delayed.get
            found += [
                job
                for job in part
                if (self[packed[:4]] if (packed := ready(job) or delayed(job)) else self._matches_record(job))
            ]
            self._cost += len(part) // _PACKED_JOBS_PER_COST
            if self._cost > STEP_COST:
                self._cost = 0
                yield

    def _matches_record(self, job: JobId) -> bool:
        shard = self._shard
        self._cost += _HEADER_COST
        record = shard.jobs.peek_record(job) or shard.dead.get(job)
        return record is not None and self._matcher.matches_header(record.header, shard.queue.policies)
