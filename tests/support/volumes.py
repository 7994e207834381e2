"""Small file systems that a test can fill."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def small_volume(mount_point: Path, size_mib: int) -> Iterator[Path]:
    """Yield the path of an empty file system. Skip the test if this user cannot create one.

    The file system is mounted in the namespace of a helper process, so it disappears even if the test is killed.
    """
    if shutil.which("unshare") is None:
        pytest.skip("no mount namespaces here")
    mount_point.mkdir()
    script = f'mount -t tmpfs -o size={size_mib}m,mode=700 none "$0" && echo mounted && read _'
    command = ["unshare", "--mount", *(["--map-root-user"] if os.geteuid() else []), "sh", "-c", script, mount_point]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as helper:
        assert helper.stdout is not None
        if not helper.stdout.readline():
            pytest.skip("no mount namespaces here")
        yield Path(f"/proc/{helper.pid}/root{mount_point}")
