"""Remove the values of sensitive arguments from the failures and progress updates that a job reports."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from ...core.limits import PROGRESS_TEXT_MAX_LENGTH
from ...core.schema.values import Failure, Progress
from ...views.redaction import Redactor
from .failures import MESSAGE_MAX_LENGTH, TRACEBACK_MAX_BYTES
from .results import Raised, decode_params


def redact_failure(failure: Failure, params: bytes, sensitive: Collection[str]) -> Failure:
    """Return a copy of the failure in which the values of the sensitive arguments are redacted."""
    values = decode_params(params)
    if isinstance(values, Raised):
        return failure
    redactor, message, trace = Redactor(values, sensitive), failure.message, failure.traceback
    return replace(
        failure,
        message=redactor.redact(message, "end" if len(message) >= MESSAGE_MAX_LENGTH else ""),
        traceback=redactor.redact(trace, "begin" if len(trace.encode()) > TRACEBACK_MAX_BYTES - 4 else ""),
    )


def redact_progress(progress: Progress, params: bytes, sensitive: Collection[str]) -> Progress:
    """Return a copy of the progress update in which the values of the sensitive arguments are redacted."""
    values = decode_params(params)
    if not progress.text or isinstance(values, Raised):
        return progress
    redactor, text = Redactor(values, sensitive), progress.text
    redacted_text = redactor.redact(text, "end" if len(text) >= PROGRESS_TEXT_MAX_LENGTH else "")
    return replace(progress, text=redacted_text[:PROGRESS_TEXT_MAX_LENGTH])
