"""What the real system reports about processes and disks."""

from __future__ import annotations

import mmap
import os
import subprocess
import sys
from pathlib import Path

import pytest

from zhero._system.os import descriptors, disks, processes, usage

MIB = 2**20
only_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has this")


def test_process_exists_until_it_has_exited() -> None:
    with subprocess.Popen([sys.executable, "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE) as process:
        assert processes.exists(process.pid)
    assert not processes.exists(process.pid)
    assert not processes.exists(2**64 + os.getpid())


def test_resident_memory_rises_and_falls() -> None:
    before = usage.resident_bytes()
    with mmap.mmap(-1, 64 * MIB) as memory:  # The allocator could reuse memory that is resident already.
        for _ in range(64):
            memory.write(b"x" * MIB)
        during = usage.resident_bytes()
    assert during - max(before, usage.resident_bytes()) > 32 * MIB


def test_open_files_are_counted() -> None:
    before = descriptors.open_descriptor_count()
    with open(os.devnull), open(os.devnull):
        assert descriptors.open_descriptor_count() == before + 2


@only_linux
def test_file_system_is_that_of_the_nearest_mount(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/proc/sys/kernel")
    assert disks.file_system_type(tmp_path / "link") == "proc"
    assert disks.file_system_type(tmp_path) not in (None, "proc")
    assert disks.file_system_type(tmp_path / "missing") is None
    assert disks.disk_space(Path("/proc")) is None


@only_linux
def test_variable_is_traced_to_the_process_that_has_set_it() -> None:
    program = "from zhero._system.os.ancestors import origin_of_variable; print(origin_of_variable('MARK'))"
    command = ["sh", "-c", '"$@"; true', "sh", sys.executable, "-c", program]
    assert int(subprocess.check_output(command, env={**os.environ, "MARK": "1"})) == os.getpid()
