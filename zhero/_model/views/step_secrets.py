"""Hide the sensitive values that a job has saved wherever else they appear, as sensitive arguments are hidden."""

from contextlib import suppress

from ..codec.sensitive import may_have_secret_names, sensitive_values
from ..codec.step_record import EntryOutcome, is_step_record, read_entries
from ..codec.texts import scalars
from ..codec.values import decode
from .redaction import Redactor

INHERITED_MIN_LENGTH = 8
"""The minimum length of a string that is redacted from other texts only because a sensitive job has saved it.

Hiding every saved number and short word, such as a page number or "done", would leave no error readable.
"""


def redactor_of_steps(checkpoint: bytes, is_job_sensitive: bool = False) -> Redactor | None:
    """Return a filter for the sensitive values in a step record or a plain checkpoint, or None if it has none."""
    values: list[object] = []
    with suppress(Exception):  # The steps of a damaged record are not replayed either.
        if not is_step_record(checkpoint):
            values += _secrets_in(checkpoint, False, is_job_sensitive)
        else:
            for entry in read_entries(checkpoint):
                if entry.is_sensitive or entry.outcome is EntryOutcome.RETURNED:
                    values += _secrets_in(entry.data, entry.is_sensitive, is_job_sensitive)
    return Redactor({"saved": values}, ["saved"]) if values else None


def _secrets_in(data: bytes, is_sensitive: bool, is_job_sensitive: bool) -> list[object]:
    if is_sensitive or is_job_sensitive or may_have_secret_names(data):
        with suppress(Exception):  # This process may lack one of the value's types.
            value = decode(data)
            if is_sensitive:
                return [value]
            texts = [text for text in scalars([value]) if isinstance(text, str)] if is_job_sensitive else []
            return [*sensitive_values(value, ()), *[text for text in texts if len(text) >= INHERITED_MIN_LENGTH]]
    return []
