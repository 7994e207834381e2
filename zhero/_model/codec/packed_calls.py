"""The packed form of a client's enqueue call whose jobs do not fit into a frame.

The call becomes one large value, which the network sends in chunks like any large payload.
"""

from ..schema.limits import LARGE_BYTES
from ..schema.requests import ClientRequest, Enqueue
from .frames import unpack_bounded
from .records import encoding_for, pack_row

ARRAYS_MAX_COUNT = 1_000_000
"""A packed call with more arrays is refused."""
_JOB_BYTES, _STEP_BYTES = 32, 256
"""The estimated size of a job and of a workflow step in a frame, without its arguments."""

_ENCODING = encoding_for(Enqueue, "Enqueue")


def needs_packing(call: Enqueue) -> bool:
    """Return whether a call may be too large for a frame, although its large arguments are sent by reference."""
    sizes = [len(params) for _, params in call.jobs] + [len(step.params) for step in call.steps]
    overhead_bytes = _JOB_BYTES * len(call.jobs) + _STEP_BYTES * len(call.steps)
    return len(sizes) > 1 and overhead_bytes + sum([size for size in sizes if size <= LARGE_BYTES]) > LARGE_BYTES


def packed_request(ref: int, call: Enqueue) -> ClientRequest:
    assert _ENCODING.pack is not None
    return ClientRequest(ref, Enqueue(call.task, []), pack_row(_ENCODING.pack(call)))


def unpacked_request(request: ClientRequest) -> ClientRequest:
    """Return the request with the call that it carries in packed form. If that is invalid, keep its empty call."""
    try:
        call: Enqueue = _ENCODING.unpack(unpack_bounded(request.packed, arrays_max_count=ARRAYS_MAX_COUNT))
    except Exception:  # Arbitrary bytes can raise many kinds of error.
        return ClientRequest(request.ref, request.call)
    return ClientRequest(request.ref, call)
