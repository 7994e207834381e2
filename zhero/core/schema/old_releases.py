"""The payload limit of zhero 0.2.0, which cannot receive a payload in chunks."""

from __future__ import annotations

from ..limits import INLINE_MAX_BYTES
from .members import MemberInfo
from .payloads import ENCODED_NONE
from .values import Failure, Outcome

OLD_RELEASE_ADVICE = f"more than {INLINE_MAX_BYTES} bytes need zhero 0.3 in every process, so finish the upgrade first"


def is_old_release(member: MemberInfo) -> bool:
    """Return whether a member runs a release that can receive only the payloads that fit into one frame."""
    return member.version.startswith(("0.1.", "0.2."))


def without_oversize_result(outcome: Outcome) -> Outcome:
    """Return `outcome`, with an error in place of its result if zhero 0.2.0 could not receive the result."""
    if len(outcome.result) <= INLINE_MAX_BYTES:
        return outcome
    text = f"the result has {len(outcome.result)} bytes; {OLD_RELEASE_ADVICE}"
    return Outcome(outcome.status, ENCODED_NONE, Failure("ResultTooLarge", text))
