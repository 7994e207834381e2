"""The text forms of a job's task, state, arguments and reason for waiting, which several commands print."""

import re
import shlex

from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK
from zhero._model.views.local_times import format_time
from zhero._model.views.models import JobView
from zhero._model.views.reasons import OBSTACLE_PREFIX, WaitReason
from zhero._model.views.redaction import safe_repr
from zhero._system.diagnostics.logger import printable

VALUE_MAX_LENGTH = 2_000
"""The number of characters of an argument or result that the text output shows."""

_LITERAL = re.compile(r"""(b?)(['"])(?:\\.|(?!\2).)*+\2?""")
_ESCAPE = re.compile(r"\\(?:x[0-9a-f]{2}|u[0-9a-f]{4}|U00(?:0[0-9a-f]|10)[0-9a-f]{4}|.)")


def format_params(job: JobView) -> str:
    """Format the arguments of a job on one line."""
    if job.name == SCHEDULE_TASK:  # Its arguments are an internal record. `zhero schedules` shows them properly.
        return ""
    if job.omitted_params_bytes:
        return f"({job.omitted_params_bytes:,} bytes, not listed)"
    return " ".join(f"{key}={format_value(value)}" for key, value in job.params.items())


def format_tags(job: JobView) -> str | None:
    """Format the tags of a job on one line, as `--tag` takes them in a shell."""
    return " ".join(f"{name}={shlex.quote(value)}" for name, value in job.tags.items()) or None


def format_value(value: object) -> str:
    """Format an argument or a result. A long value is shortened."""
    if isinstance(value, bytes) and len(value) > VALUE_MAX_LENGTH:  # The whole `repr` can be four times as large.
        return _cut(repr(value[:VALUE_MAX_LENGTH]), f"{len(value):,} bytes")
    return shorten(unescape_repr(safe_repr(value)))


def unescape_repr(text: str) -> str:
    """Restore the characters that `repr` has escaped in strings although they are harmless, such as joiners."""

    def restore(escape: re.Match[str]) -> str:
        is_code = len(escape[0]) > 2 or escape[0] == r"\t"
        return printable(escape[0].encode().decode("unicode_escape")) if is_code else escape[0]

    if "\\" not in text:
        return text
    return _LITERAL.sub(lambda literal: literal[0] if literal[1] else _ESCAPE.sub(restore, literal[0]), text)


def shorten(text: str) -> str:
    """Return a short text unchanged. Of a long text, return the beginning and the length."""
    return text if len(text) <= VALUE_MAX_LENGTH else _cut(text, f"{len(text):,} characters")


def _cut(text: str, size: str) -> str:
    return f"{text[:VALUE_MAX_LENGTH]}... ({size}; --json shows all)"


def format_progress(job: JobView) -> str | None:
    """Format a job's progress as `DONE/TOTAL TEXT`, followed by any workflow steps that the job waits for."""
    waits = f"waits for {', '.join(job.waits_for)}" if job.waits_for else None
    if job.progress is None:
        return waits
    succeeded, total, text = job.progress.done, job.progress.total, job.progress.text
    return " ".join(filter(None, (f"{succeeded}/{total}" if total else str(succeeded), text, waits)))


def format_reason(reason: WaitReason | None) -> str | None:
    """Format the reason why a job is waiting, with the job that it waits for and the time at which the reason ends."""
    if reason is None:
        return None
    text, prefix, obstacle = reason.text.partition(OBSTACLE_PREFIX)
    if (reason.kind == "sleep" or prefix) and reason.until is not None:
        return f"{text} until {format_time(reason.until)}{prefix}{obstacle}"
    job = "" if reason.job is None else f" (job {reason.job})"
    return reason.text + job + ("" if reason.until is None else f" (until {format_time(reason.until)})")


def format_last_run(job: JobView | None) -> str | None:
    """Format the outcome and the end time of a schedule's last run."""
    return None if job is None or job.ended_at is None else f"{job.stage} at {format_time(job.ended_at)}"
