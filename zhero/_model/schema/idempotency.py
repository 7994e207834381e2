"""The idempotency key of a job: equal in all its runs, and different between any two accepted jobs.

A generated id is random, and a job with a custom id has the id of its call. Any other job whose id can occur twice
gets a *salt* in its carried headers, which zhero 0.5.0 also stores.
"""

from dataclasses import replace
from hashlib import blake2b

from .cleanups import cancelled_job_of
from .continuations import continuation_of
from .ids import JobId
from .values import Header, Run

KEY_BYTES = 16
SALT_HEADER = "zhero-salt"


def idempotency_key_of(run: Run) -> bytes:
    """Return the key of a run's job. A cleanup job has the key of the cancelled job."""
    return idempotency_key(run.job, run.header)


def idempotency_key(job: JobId, header: Header) -> bytes:
    # Unfinished jobs have passed their keys to other services, so a later release must compute the same ones.
    if (cancelled := cancelled_job_of(header.carried)) is not None:
        return cancelled.idempotency_key
    text = f"{job} {header.call_id} {continuation_of(header.carried).generation} {salt_of(header)}"
    return blake2b(text.encode(errors="replace"), digest_size=KEY_BYTES, person=b"idempotency").digest()


def salt_of(header: Header) -> str:
    return dict(header.carried).get(SALT_HEADER, "")


def salted(header: Header, *values: object) -> Header:
    """Return a header with a salt that differs if `values` differ. Without a true value, return `header` itself."""
    if not any(values):
        return header
    salt = blake2b(repr(values).encode(), digest_size=8).hexdigest()
    return replace(header, carried=(*[pair for pair in header.carried if pair[0] != SALT_HEADER], (SALT_HEADER, salt)))


def with_custom_id(header: Header, key: str, call_id: int) -> Header:
    """Return the header of a job with a custom id. `key` is empty if the id is too long to be stored."""
    return header.with_key(key, call_id) if key else salted(header, call_id)
