"""Merged enqueue calls: the single jobs of many callers in one `Enqueue`, and the way back to the separate calls."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import groupby

from ..schema.columns import Columns
from ..schema.ids import JobId, parse_job_id
from ..schema.limits import KEY_MAX_LENGTH
from ..schema.payloads import CarriedHeaders, carried_size, internal_headers
from ..schema.requests import Accepted, Answer, Call, Enqueue, EnqueueResults, JobOverrides, Refusal, Refused

MERGED_JOBS_MAX_COUNT = 1_000
"""The maximum number of enqueues in one merged call. Further enqueues form another call."""
MERGED_CARRIED_MAX_BYTES = 128 * 1024
"""The maximum total size of the carried headers in a merged call, so that its log entry fits into a frame."""


def depends_on_other_calls(call: Enqueue) -> bool:
    """Return whether a call's options need the owner, which alone sees the calls of all nodes.

    Only the owner recognizes a custom id, a duplicate, or a call that another node has submitted before.
    """
    return bool(call.keyed or call.key or call.unique or call.steps or call.is_resent or call.is_in_doubt)


def merge_calls(calls: Sequence[Enqueue], delays_ms: list[int]) -> Enqueue:
    """Merge calls for one job each. They must be equal except for the values of `JobOverrides`.

    Args:
        delays_ms: The remaining delay of each job. Empty if the jobs have no delay.
    """
    first = calls[0]
    overrides = JobOverrides([call.key for call in calls] if first.keyed else [], delays_ms)
    if any(call.carried != first.carried for call in calls):
        overrides.carried = [call.carried for call in calls]
    jobs = [call.jobs[0] for call in calls]
    return replace(first, jobs=jobs, key="", delay_ms=max(delays_ms, default=0), merged=overrides)


def check_merged(call: Enqueue) -> Refused | None:
    """Return a refusal if a merged call is not of the form that `merge_calls` creates."""
    assert call.merged is not None
    keys, delays_ms, count = call.merged.keys, call.merged.delays_ms, len(call.jobs)
    if (
        (call.steps or call.replaces or call.key)
        or not 0 < count <= MERGED_JOBS_MAX_COUNT
        or (len(keys), len(delays_ms)) != (count if call.keyed else 0, count if call.delay_ms else 0)
        or max(map(len, keys), default=0) > KEY_MAX_LENGTH
    ):
        return Refused(Refusal.PARAMS_INVALID, "the jobs, custom ids and delays of a merged call do not match")
    # The core reads its own headers once for all jobs.
    if (carried := call.merged.carried) and (
        len(carried) != count or {*map(internal_headers, carried)} != {internal_headers(call.carried)}
    ):
        return Refused(Refusal.PARAMS_INVALID, "the jobs and the headers of a merged call do not match")
    if sum(map(carried_size, carried)) > MERGED_CARRIED_MAX_BYTES:
        return Refused(Refusal.TOO_LARGE, f"the headers of a merged call exceed {MERGED_CARRIED_MAX_BYTES} bytes")
    return None


def own_carried(call: Enqueue) -> list[CarriedHeaders]:
    """Return the carried headers of each job of a call, or an empty list if all jobs have `call.carried`."""
    return [] if call.merged is None else call.merged.carried


def carried_bytes(call: Enqueue, count: int) -> int:
    """Return an upper bound for the size of the carried headers of `count` of the call's jobs."""
    if carried := own_carried(call):
        return sum(map(carried_size, carried))
    return count * carried_size(call.carried) if call.carried else 0


def columns_for(call: Enqueue) -> Columns | None:
    """Return the values in which the jobs of a call differ, apart from their delays, or None."""
    merged = call.merged
    return Columns(key=merged.keys, carried=merged.carried) if merged and (merged.keys or merged.carried) else None


def single_call(call: Enqueue, index: int) -> Enqueue:
    """Return the call that enqueues only the job at `index` of a merged call."""
    assert call.merged is not None
    keys, delays_ms = call.merged.keys, call.merged.delays_ms
    key, delay_ms = keys[index] if keys else "", delays_ms[index] if delays_ms else call.delay_ms
    carried = call.merged.carried[index] if call.merged.carried else call.carried
    return replace(call, jobs=[call.jobs[index]], key=key, delay_ms=delay_ms, carried=carried, merged=None)


def split_by_delay(call: Enqueue) -> Iterator[Enqueue]:
    """Split a merged call into merged calls whose jobs all have the delay `delay_ms`. The order of jobs is kept."""
    assert call.merged is not None
    keys, carried, start = call.merged.keys, call.merged.carried, 0
    for delay_ms, run in groupby(call.merged.delays_ms or [0] * len(call.jobs)):
        end = start + len([*run])
        overrides = JobOverrides(keys[start:end], [], carried[start:end])
        yield replace(call, jobs=call.jobs[start:end], delay_ms=delay_ms, merged=overrides)
        start = end


def shorten_delay(call: Enqueue, waited_ms: int) -> Enqueue:
    """Return a delayed call whose jobs keep their due times, although it has waited for `waited_ms`."""
    merged = call.merged
    if merged is not None:
        merged = replace(merged, delays_ms=[max(1, delay_ms - waited_ms) for delay_ms in merged.delays_ms])
    return replace(call, delay_ms=max(1, call.delay_ms - waited_ms), merged=merged)


def not_accepted(job: JobId) -> Refused:
    """Return the answer for a job that may or may not run."""
    return Refused(Refusal.NOT_ACCEPTED, f"{job:032x}")


def results_fit(call: Call, results: EnqueueResults) -> bool:
    """Return whether a member's answer has one result for each job of a merged call."""
    if not isinstance(call, Enqueue) or call.merged is None or len(results.jobs) != len(call.jobs):
        return False
    return all(0 <= index < len(call.jobs) for index in (*results.existed, *[index for index, _ in results.refusals]))


def answers_by_job(jobs: Sequence[JobId], answer: Answer) -> list[Answer] | None:
    """Return the answer for each job of a merged call, or None if the jobs must be submitted again one by one."""
    if type(answer) is EnqueueResults:
        answers: list[Answer] = [Accepted([job]) for job in answer.jobs]
        for index in answer.existed:
            answers[index] = Accepted([answer.jobs[index]], True)
        for index, refused in answer.refusals:
            answers[index] = refused
        return answers
    if type(answer) is Accepted:  # A duplicate of a unique job is answered with the id of the existing job.
        pairs = zip(answer.jobs, jobs, strict=True)
        return [Accepted([job], answer.existed and job != requested) for job, requested in pairs]
    if type(answer) is Refused and answer.reason is Refusal.NOT_ACCEPTED:
        names_job = parse_job_id(answer.detail) is not None
        return [not_accepted(job) if names_job else answer for job in jobs]
    return None  # Nothing was enqueued. Some jobs may succeed alone, and the others get their own errors.
