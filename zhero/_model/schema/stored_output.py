"""The stored form of a result whose job has emitted output. The core does not read the output itself.

    RESULT_WITH_OUTPUT_PREFIX, the length of the output in 4 bytes, the output, the encoded return value

A run that has not succeeded has no return value. The result of a job without output is only the encoded return value.
`_model/codec/output.py` defines the bytes of the output.
"""

from .values import Outcome

RESULT_WITH_OUTPUT_PREFIX = b"\xc1zo\x01"
"""The start of a result that contains output. No encoded value begins so. The last byte is the version."""
_LENGTH_BYTES = 4
HEADER_BYTES = len(RESULT_WITH_OUTPUT_PREFIX) + _LENGTH_BYTES


def with_output(outcome: Outcome, output: bytes) -> Outcome:
    header = RESULT_WITH_OUTPUT_PREFIX + len(output).to_bytes(_LENGTH_BYTES)
    return Outcome(outcome.status, b"".join([header, output, outcome.result]), outcome.failure)


def has_output(outcome: Outcome) -> bool:
    return outcome.result.startswith(RESULT_WITH_OUTPUT_PREFIX)


def split_output(outcome: Outcome) -> tuple[Outcome, bytes]:
    """Return the arguments of `with_output`. For a result without output, return the outcome itself and no bytes."""
    if not has_output(outcome):
        return outcome, b""
    stored = outcome.result
    end = HEADER_BYTES + int.from_bytes(stored[len(RESULT_WITH_OUTPUT_PREFIX) : HEADER_BYTES])
    return Outcome(outcome.status, stored[end:], outcome.failure), stored[HEADER_BYTES:end]


def without_output(outcome: Outcome) -> Outcome:
    return split_output(outcome)[0]
