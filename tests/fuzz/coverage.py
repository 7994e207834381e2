"""Coverage-guided fuzzing of the codecs with atheris.

Run `python -m tests.fuzz.coverage -runs=100000 CORPUS`. It accepts the options of libFuzzer.
"""

from __future__ import annotations

import sys

import atheris  # type: ignore[import-not-found]

with atheris.instrument_imports(include=["zhero._model.codec.frames", "zhero._model.codec.values"]):
    from zhero._model.codec import frames as wire
    from zhero._model.codec import values as codec
from zhero._system.errors import ParamsInvalid

TAG = wire.cluster_tag("garden")


def try_decode(data: bytes) -> None:
    """Decode the bytes as `decoding.try_decode` does. That module would import the codecs before instrumentation."""
    try:
        codec.decode(data)
    except ParamsInvalid:
        pass
    try:
        frame = wire.decode(data, TAG)
    except wire.WireError:
        return
    assert repr(wire.decode(wire.encode(frame, TAG), TAG)) == repr(frame)


if __name__ == "__main__":
    atheris.Setup(sys.argv, try_decode)
    atheris.Fuzz()
