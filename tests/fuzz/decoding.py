"""Fuzzing of the codecs, through which every frame and every job argument passes.

For any input, `wire.decode` may raise only `WireError`, and `codec.decode` only `ParamsInvalid`. An accepted frame must
survive another round trip unchanged. The longest decode time and the memory growth are measured too.

Input comes from three generators: `FrameMutator` (random, from a seed), hypothesis (from the message types), and
atheris (guided by coverage), if it is installed.
"""

from __future__ import annotations

import importlib.util
import resource
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from msgpack import packb, unpackb

from tests.fuzz.frames import HEADER, TAG, Frames, golden
from tests.property.test_wire_properties import FRAMES, JUNK
from zhero.codec import frames as wire
from zhero.codec import values as codec
from zhero.errors import ParamsInvalid

SEED = 20_261_124
ROUND = 10_000
"""Number of frames between two measurements of memory."""


@dataclass(slots=True)
class Found:
    """The measurements of one fuzzing run."""

    frames: int = 0
    taken: int = 0
    longest_ms: float = 0.0
    grown_mib: float = 0.0
    seconds: float = 0.0

    def __str__(self) -> str:
        return (
            f"{self.frames:,} frames in {self.seconds:.0f} s, {self.taken:,} accepted, slowest decode "
            f"{self.longest_ms:.1f} ms, memory +{self.grown_mib:.1f} MiB"
        )


def offer(data: bytes, tag: bytes = TAG) -> bool:
    """Decode bytes as job arguments and as a frame, and return whether they are a valid frame.

    Raises:
        AssertionError: An accepted frame changed in a round trip.
        Exception: A codec raised an error other than its documented one.
    """
    try:
        codec.decode(data)
    except ParamsInvalid:
        pass
    try:
        frame = wire.decode(data, tag)
    except wire.WireError:
        return False
    again = wire.encode(frame, tag)
    assert repr(wire.decode(again, tag)) == repr(frame), data.hex()
    return True


def by_chance(count: int, seed: int = SEED) -> Found:
    """Decode `count` frames from `FrameMutator`."""
    frames, found = Frames(seed), Found()
    began = time.monotonic()
    for _ in range(ROUND // 10):  # warm up tables and caches
        offer(frames.mutated())
    before = resident_mib()
    for number in range(count):
        data = frames.mutated()
        started = time.process_time()
        try:
            found.taken += offer(data)
        except BaseException as error:
            error.add_note(f"frame {number} of seed {seed}: {data.hex()}")
            raise
        found.longest_ms = max(found.longest_ms, (time.process_time() - started) * 1000)
        if number % ROUND == 0:
            found.grown_mib = max(found.grown_mib, resident_mib() - before)
    found.frames, found.seconds = count, time.monotonic() - began
    return found


def by_hypothesis(count: int) -> Found:
    """Decode frames that hypothesis generates: intact, truncated, overwritten, and with one field replaced."""
    found = Found()
    began = time.monotonic()
    before = resident_mib()

    @settings(
        max_examples=count, deadline=None, database=None, phases=[Phase.generate], suppress_health_check=[*HealthCheck]
    )
    @given(FRAMES, st.integers(0, 2**32), JUNK, st.binary(max_size=6))
    def feed(frame: wire.Frame, where: int, junk: object, put: bytes) -> None:
        data = wire.encode(frame, TAG)
        row = unpackb(data[len(HEADER) :])
        inner = row
        while True:
            place = where % len(inner)
            where //= len(inner)
            if not isinstance(inner[place], list) or not inner[place] or where % 5 == 0:
                break
            inner = inner[place]
        inner[place] = junk
        for one in (data, HEADER + packb(row), data[: where % len(data)], _with(data, where % len(data), put)):
            found.frames += 1
            started = time.process_time()
            found.taken += offer(one)
            found.longest_ms = max(found.longest_ms, (time.process_time() - started) * 1000)

    feed()
    found.grown_mib, found.seconds = resident_mib() - before, time.monotonic() - began
    return found


def _with(data: bytes, place: int, put: bytes) -> bytes:
    return data[:place] + put + data[place + len(put) :]


# --- atheris ------------------------------------------------------------------------------------------------------


def has_atheris() -> bool:
    """Return whether atheris is installed. It is available only for Linux and some Python versions."""
    return importlib.util.find_spec("atheris") is not None


def by_coverage(count: int) -> str:
    """Run atheris for `count` frames and return its summary. It runs in a subprocess, because it exits when done.

    Raises:
        AssertionError: Some input breaks a codec. The message contains the output of atheris.
    """
    with tempfile.TemporaryDirectory(prefix="zhero-fuzz-") as folder:
        corpus = Path(folder, "corpus")
        corpus.mkdir()
        for number, data in enumerate(golden()):
            (corpus / str(number)).write_bytes(data)
        command = [sys.executable, "-m", "tests.fuzz.coverage", f"-runs={count}", f"-artifact_prefix={folder}/"]
        ended = subprocess.run(
            [*command, f"-seed={SEED}", "-max_len=4096", str(corpus)], capture_output=True, text=True, check=False
        )
    lines = ended.stderr.strip().splitlines()
    if ended.returncode or not any("Done" in line for line in lines):
        raise AssertionError("\n".join(lines[-60:]))
    reached = [line for line in lines if "cov:" in line]
    return f"{next(line for line in lines if 'Done' in line)}; {reached[-1].strip() if reached else ''}"


def resident_mib() -> float:
    """Return the current resident memory of this process, or its peak if the system does not report that."""
    try:
        pages = int(Path("/proc/self/statm").read_text().split()[1])
    except OSError:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    return pages * resource.getpagesize() / 2**20
