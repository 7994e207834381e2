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

from tests.fuzz.frames import HEADER, TAG, FrameMutator, golden
from tests.support.wire_values import FRAMES, JUNK
from zhero._model.codec import frames as wire
from zhero._model.codec import values as codec
from zhero._system.errors import ParamsInvalid

SEED = 20_261_124
MEMORY_CHECK_INTERVAL = 10_000
"""Number of frames between two measurements of memory."""


@dataclass(slots=True)
class DecodeStats:
    """The measurements of one fuzzing run."""

    frames: int = 0
    accepted: int = 0
    longest_ms: float = 0.0
    grown_mib: float = 0.0
    seconds: float = 0.0

    def __str__(self) -> str:
        return (
            f"{self.frames:,} frames in {self.seconds:.0f} s, {self.accepted:,} accepted, slowest decode "
            f"{self.longest_ms:.1f} ms, memory +{self.grown_mib:.1f} MiB"
        )


def try_decode(data: bytes, tag: bytes = TAG) -> bool:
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
    encoded = wire.encode(frame, tag)
    assert repr(wire.decode(encoded, tag)) == repr(frame), data.hex()
    return True


def fuzz_randomly(count: int, seed: int = SEED) -> DecodeStats:
    """Decode `count` frames from `FrameMutator`."""
    frames, stats = FrameMutator(seed), DecodeStats()
    began = time.monotonic()
    for _ in range(MEMORY_CHECK_INTERVAL // 10):  # warm up tables and caches
        try_decode(frames.mutated())
    before = resident_mib()
    for number in range(count):
        data = frames.mutated()
        started = time.process_time()
        try:
            stats.accepted += try_decode(data)
        except BaseException as error:
            error.add_note(f"frame {number} of seed {seed}: {data.hex()}")
            raise
        stats.longest_ms = max(stats.longest_ms, (time.process_time() - started) * 1000)
        if number % MEMORY_CHECK_INTERVAL == 0:
            stats.grown_mib = max(stats.grown_mib, resident_mib() - before)
    stats.frames, stats.seconds = count, time.monotonic() - began
    return stats


def fuzz_with_hypothesis(count: int) -> DecodeStats:
    """Decode frames that hypothesis generates: intact, truncated, overwritten, and with one field replaced."""
    stats = DecodeStats()
    began = time.monotonic()
    before = resident_mib()

    @settings(
        max_examples=count, deadline=None, database=None, phases=[Phase.generate], suppress_health_check=[*HealthCheck]
    )
    @given(FRAMES, st.integers(0, 2**32), JUNK, st.binary(max_size=6))
    def feed(frame: wire.Frame, where: int, junk: object, patch: bytes) -> None:
        data = wire.encode(frame, TAG)
        row = unpackb(data[len(HEADER) :])
        inner = row
        while True:
            index = where % len(inner)
            where //= len(inner)
            if not isinstance(inner[index], list) or not inner[index] or where % 5 == 0:
                break
            inner = inner[index]
        inner[index] = junk
        for variant in (
            data,
            HEADER + packb(row),
            data[: where % len(data)],
            _overwrite(data, where % len(data), patch),
        ):
            stats.frames += 1
            started = time.process_time()
            stats.accepted += try_decode(variant)
            stats.longest_ms = max(stats.longest_ms, (time.process_time() - started) * 1000)

    feed()
    stats.grown_mib, stats.seconds = resident_mib() - before, time.monotonic() - began
    return stats


def _overwrite(data: bytes, index: int, patch: bytes) -> bytes:
    return data[:index] + patch + data[index + len(patch) :]


# --- atheris ------------------------------------------------------------------------------------------------------


def has_atheris() -> bool:
    """Return whether atheris is installed. It is available only for Linux and some Python versions."""
    return importlib.util.find_spec("atheris") is not None


def fuzz_with_atheris(count: int) -> str:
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
        process = subprocess.run(
            [*command, f"-seed={SEED}", "-max_len=4096", str(corpus)], capture_output=True, text=True, check=False
        )
    lines = process.stderr.strip().splitlines()
    if process.returncode or not any("Done" in line for line in lines):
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
