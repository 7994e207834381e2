"""Cells that start a node and are run again, in a real IPython kernel and in a minimal imitation of one."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.web_server import TIMEOUT_S, environment

pytestmark = pytest.mark.slow

IMITATION = """
import ast, asyncio, inspect, json, linecache, sys, types

main = sys.modules["__main__"] = types.ModuleType("__main__")
shell = types.SimpleNamespace(user_global_ns=vars(main), execution_count=0)
sys.modules["IPython"] = types.SimpleNamespace(get_ipython=lambda: shell)

async def run(cells):
    for cell in cells:
        shell.execution_count += 1
        name = f"<cell {shell.execution_count}>"
        linecache.cache[name] = len(cell), None, cell.splitlines(True), name
        result = eval(compile(cell, name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), vars(main))
        if inspect.iscoroutine(result):
            await result

asyncio.run(run(json.loads(sys.argv[1])))
"""
KERNEL = """
import json, sys
from jupyter_client.manager import start_new_kernel

manager, client = start_new_kernel()
try:
    for cell in json.loads(sys.argv[1]):
        reply = client.execute_interactive(cell, timeout=30)["content"]
        assert reply["status"] == "ok", reply
finally:
    manager.shutdown_kernel()
"""
SETUP = """
import asyncio, zhero

@zhero.task
async def version():
    return {version}

node = zhero.Node(tasks=[version], {options})
{start}
"""
RunCells = Callable[..., list[str]]


@pytest.fixture(params=["imitation", pytest.param("kernel", marks=pytest.mark.release)])
def run_cells(request: pytest.FixtureRequest, tmp_path: Path) -> RunCells:
    if request.param == "kernel":
        pytest.importorskip("ipykernel")
    (tmp_path / "zhero.toml").touch()

    def run(*cells: str) -> list[str]:
        command = [sys.executable, "-c", KERNEL if request.param == "kernel" else IMITATION, json.dumps(cells)]
        done = subprocess.run(
            command, cwd=tmp_path, env=environment(tmp_path), capture_output=True, text=True, timeout=TIMEOUT_S
        )
        assert done.returncode == 0, done.stderr
        assert not any(line.startswith("! ") for line in done.stderr.splitlines()), done.stderr
        return done.stdout.splitlines()

    return run


@pytest.mark.parametrize(
    ("start", "options"),
    [
        ("node.start()", ""),
        pytest.param("_ = await node.__aenter__()", "", marks=pytest.mark.release),
        pytest.param("node.start()", "data_dir='./journal'", marks=pytest.mark.release),
        pytest.param("node.start()", "data_dir='auto'", marks=pytest.mark.release),
    ],
)
def test_repeated_setup_cell_replaces_the_node_and_keeps_its_jobs(
    run_cells: RunCells, start: str, options: str
) -> None:
    printed = run_cells(
        SETUP.format(version=1, start=start, options=options),
        "first = node\nwaiting = await version.options(run_in=3600).enqueue()",
        SETUP.format(version=2, start=start, options=options),
        "print(await (await version.enqueue()).result(20))",
        "await first.wait_stopped()\nawait node.wake(waiting.id)\nprint(await node.result(waiting.id, timeout=20))",
        "_ = await node.aclose()",
    )
    assert printed == ["2", "2"]


@pytest.mark.release
def test_nodes_from_other_lines_and_from_a_loop_keep_running(run_cells: RunCells) -> None:
    printed = run_cells(
        "import zhero\nnodes = [zhero.Node(), zhero.Node()]\nfor node in nodes:\n    node.start()",
        "third = zhero.Node()\nthird.start()",
        "print([(await node.status()) and node.state for node in [*nodes, third]])",
    )
    assert printed == [str(["running"] * 3)]


@pytest.mark.release
def test_cell_may_block_unless_a_node_or_client_runs_on_its_loop(run_cells: RunCells) -> None:
    refused = """
async with zhero.{}() as hub:
    try:
        hub.status_sync()
    except zhero.NotRunning:
        print("refused")
"""
    printed = run_cells(
        SETUP.format(version=1, start="node.start()", options=""),
        "print(version.enqueue_sync().result_sync(20), len(node.status_sync().members))",
        refused.format("Client"),
        refused.format("Node"),
    )
    assert printed == ["1 1", "refused", "refused"]
