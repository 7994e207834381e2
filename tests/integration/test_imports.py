"""The list of modules that a plain node imports. Each one slows down every start, so an addition must be deliberate."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

NEEDED = """
asyncio zmq zmq.utils.z85 msgpack
array base64 bisect ctypes dataclasses datetime decimal fcntl gc hashlib importlib.util ipaddress json pathlib queue
random resource unicodedata urllib.parse uuid
"""
"""The external modules that a node may import, together with their own imports."""
NEEDED_BY_JOURNAL = "sqlite3 zlib"
OWN = """
_version channel client cluster codec concurrency core cron diagnostics errors history hosting hub node producer queries
runtime settings tasks views
"""

PROGRAM = """
import json, sys
for name in sys.argv[2:]:
    __import__(name)
before = set(sys.modules)
import asyncio, zhero

@zhero.task
async def hello(to: str) -> None: ...

async def main():
    async with zhero.Node([hello], data_dir=sys.argv[1]):
        started = set(sys.modules)
        await (await hello.enqueue(to="ann")).result()
        for name in zhero.__all__:
            getattr(zhero, name)
    print(json.dumps([sorted(started - before), sorted(set(sys.modules) - started)]))

asyncio.run(main())
"""


@pytest.mark.parametrize("has_journal", [False, True])
def test_node_imports_no_modules_after_startup(has_journal: bool, tmp_path: Path) -> None:
    arguments = f"auto {NEEDED} {NEEDED_BY_JOURNAL}" if has_journal else f"none {NEEDED}"
    command = [sys.executable, "-c", PROGRAM, *arguments.split()]
    at_start, later = json.loads(subprocess.check_output(command, cwd=tmp_path, timeout=30))
    assert [name for name in at_start if not name.startswith("zhero.")] == ["zhero"]
    assert {name.split(".")[1] for name in at_start if name != "zhero"} == set(OWN.split())
    assert later == []  # By then a deploy may have replaced the files, or file descriptors may have run out.


def test_node_runs_on_a_python_without_ctypes() -> None:
    program = """
import sys
sys.modules["_ctypes"] = None
import zhero

@zhero.task
def answer() -> int:
    return 42

node = zhero.Node([answer])
node.start()
print(answer.enqueue_sync().result_sync())
node.stop()
"""
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout == "42\n"
