"""The idempotency key of a job: equal in all its runs, and different between any two accepted jobs."""

from hashlib import blake2b

from .cleanups import cancelled_job_of
from .continuations import continuation_of
from .ids import JobId
from .values import Header, Run

KEY_BYTES = 16


def idempotency_key_of(run: Run) -> bytes:
    """Return the key of a run's job. A cleanup job has the key of the cancelled job."""
    return idempotency_key(run.job, run.header)


def idempotency_key(job: JobId, header: Header) -> bytes:
    if (cancelled := cancelled_job_of(header.carried)) is not None:
        return cancelled.idempotency_key
    text = f"{job} {header.call_id} {continuation_of(header.carried).generation}"
    return blake2b(text.encode(), digest_size=KEY_BYTES, person=b"idempotency").digest()
