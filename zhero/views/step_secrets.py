"""Hide the results of a job's `sensitive` steps wherever else they appear, as sensitive arguments are hidden."""

from __future__ import annotations

from contextlib import suppress

from ..codec.step_record import is_step_record, read_entries
from ..codec.values import decode
from .redaction import Redactor


def redactor_of_steps(checkpoint: bytes) -> Redactor | None:
    """Return a filter for the saved results of sensitive steps, or None if the job has none."""
    if not is_step_record(checkpoint):
        return None
    values: dict[str, object] = {}
    with suppress(Exception):  # The steps of a damaged record are not replayed either.
        for entry in read_entries(checkpoint):
            if entry.is_sensitive:
                with suppress(Exception):  # This process may lack one of the value's types.
                    values[str(len(values))] = decode(entry.data)
    return Redactor(values, values.keys()) if values else None
