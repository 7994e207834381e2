"""Running the backup commands, and comparing the folders that they read."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

TIMEOUT_S = 300
CLUSTER = "backup"


async def command(*args: str, code: int = 0) -> str:
    """Run the `zhero` command, and return what it has printed."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "zhero", *args, "--cluster", CLUSTER, stdout=pipe, stderr=asyncio.subprocess.STDOUT
    )
    output, _ = await process.communicate()
    assert process.returncode == code, output.decode()
    return output.decode()


def tree(folder: Path) -> dict[Path, tuple[bytes, int]]:
    return {file: (file.read_bytes(), file.stat().st_mtime_ns) for file in folder.rglob("*") if file.is_file()}
