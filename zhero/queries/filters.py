"""Validation of the filters of a job listing."""

from __future__ import annotations

from ..core.schema.search import STATES_BY_STAGE
from ..errors import ParamsInvalid


def check_text(text: object) -> None:
    """Raise `ParamsInvalid` unless `text` can be searched for."""
    if not isinstance(text, str):
        raise ParamsInvalid(f"text must be a string, not {type(text).__name__}: to find a number, pass str(number)")


def parse_stage(stage: object) -> str:
    """Return the `stage` argument of a listing as the engine expects it, or raise `ParamsInvalid`."""
    if stage is None:
        return ""
    if not (isinstance(stage, str) and stage in STATES_BY_STAGE):
        raise ParamsInvalid(f"stage={stage!r}: expected one of {', '.join(STATES_BY_STAGE)}")
    return stage
