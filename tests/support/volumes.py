"""Small file systems that a test can fill."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest


class Volumes(NamedTuple):
    """Volumes that exist only in a mount namespace, so they disappear even if the test is killed.

    Attributes:
        launcher: The start of a command that runs a program in the namespace.
        folder: The path through which the test sees the folder with the volumes.
    """

    launcher: list[str]
    folder: Path


@contextmanager
def small_volumes(folder: Path, names: Iterable[str], size_mib: int) -> Generator[Volumes]:
    """Mount an empty volume at each of the `names` in `folder`. Skip the test if this user cannot do that."""
    if not (shutil.which("unshare") and shutil.which("nsenter")):
        pytest.skip("no mount namespaces here")
    mounts = [f"mkdir {name} && mount -t tmpfs -o size={size_mib}m,mode=700 none {name}" for name in names]
    script = " && ".join([*mounts, "echo mounted", "read _"])
    command = ["unshare", "--mount", *(["--map-root-user"] if os.geteuid() else []), "sh", "-c", script]
    with subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        if not holder.stdout.readline():
            pytest.skip("no mount namespaces here")
        as_user = ["--user", "--preserve-credentials"] if os.geteuid() else []
        launcher = ["nsenter", f"--target={holder.pid}", "--mount", *as_user, "--wd"]
        yield Volumes(launcher, Path(f"/proc/{holder.pid}/cwd"))
