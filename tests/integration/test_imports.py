"""The modules that a task definition and a node import. Each one slows down every start."""

from __future__ import annotations

import ast
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import zhero
from tests.support.seeds import variants

NEEDED = """
asyncio zmq zmq.utils.z85 msgpack psutil
array base64 bisect ctypes dataclasses datetime decimal fcntl gc hashlib importlib.util ipaddress json pathlib queue
random resource unicodedata urllib.parse uuid
"""
"""The external modules that a node may import, together with their own imports."""
NEEDED_BY_JOURNAL = "sqlite3 zlib"
OWN = "_api _core _deferred _model _runtime _system _version"

PROGRAM = """
import json, sys
for name in sys.argv[2:]:
    __import__(name)
before = set(sys.modules)
import asyncio, zhero
from zhero._api.node.node import Node

@zhero.task
async def hello(to: str) -> None: ...

async def main():
    async with Node([hello], data_dir=sys.argv[1]):
        started = set(sys.modules)
        await (await hello.enqueue(to="ann")).result()
        for name in zhero.__all__:
            getattr(zhero, name)
    print(json.dumps([sorted(started - before), sorted(set(sys.modules) - started)]))

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("has_journal", variants([False, True], in_ci=[True]))
def test_node_imports_no_modules_after_startup(has_journal: bool, tmp_path: Path) -> None:
    arguments = f"auto {NEEDED} {NEEDED_BY_JOURNAL}" if has_journal else f"none {NEEDED}"
    command = [sys.executable, "-c", PROGRAM, *arguments.split()]
    at_start, later = json.loads(subprocess.check_output(command, cwd=tmp_path, timeout=30))
    assert [name for name in at_start if not name.startswith("zhero.")] == ["zhero"]
    assert {name.split(".")[1] for name in at_start if name != "zhero"} == set(OWN.split())
    assert not [name for name in at_start if name.startswith(("zhero._api.exports", "zhero._api.replay_check"))]
    assert later == []  # By then a deploy may have replaced the files, or file descriptors may have run out.


@pytest.mark.release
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


DEFINITIONS = """
import atexit, os, sys, zhero

@zhero.task(retries=3, backoff=zhero.Backoff(), unique=zhero.Unique(), limits=[zhero.Limit("all", running=2)])
def double(number: int) -> int:
    return 2 * number

@zhero.task(cron="0 3 * * *")
async def clean() -> None: ...
"""


def run_after_definitions(code: str, folder: Path) -> subprocess.CompletedProcess[str]:
    (folder / "app.py").write_text(DEFINITIONS + code)
    return subprocess.run([sys.executable, "app.py"], cwd=folder, capture_output=True, text=True, timeout=60)


def test_defining_tasks_does_not_load_the_engine(tmp_path: Path) -> None:
    done = run_after_definitions("assert double(2) == 4; print(*sys.modules)", tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    packages = {".".join(name.split(".")[:depth]) for name in done.stdout.split() for depth in (1, 2, 3)}
    engine = {"zhero._core", "zhero._runtime.history", "zhero._api.hub", "zhero._api.queries", "zhero._api.client"}
    assert not packages & {"zmq", "sqlite3", "psutil", *engine}


def modules_of_command(*arguments: str, folder: Path) -> set[str]:
    program = "import sys; from zhero._cli.main import main; assert main() == 0; print(*sys.modules, file=sys.stderr)"
    done = subprocess.run(
        [sys.executable, "-c", program, *arguments], cwd=folder, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr
    return {".".join(name.split(".")[:depth]) for name in done.stderr.split() for depth in (1, 2, 3)}


def test_help_loads_only_the_parser(tmp_path: Path) -> None:
    loaded = modules_of_command("--help", folder=tmp_path)
    assert "zhero._cli.parser" in loaded
    assert not loaded & {
        "asyncio",
        "importlib.metadata",
        "msgpack",
        "psutil",
        "zmq",
        "zhero._model.schema",
        "zhero._runtime.driver",
    }


def test_status_loads_a_client_and_no_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # `status` reads any journal that another program has left in the project.
    node = zhero.Node([])
    node.start()
    try:
        loaded = modules_of_command("status", folder=Path.cwd())
    finally:
        node.stop()
    assert "zhero._api.client" in loaded
    assert not loaded & {
        "zhero._api.node",
        "zhero._core.engine",
        "sqlite3",
        "zhero._dashboard.site",
        "importlib.metadata",
    }


def test_import_alone_marks_a_test_run(tmp_path: Path) -> None:
    program = "import os, _pytest.main, zhero; print(os.environ['_ZHERO_PYTEST_RUN'] == str(os.getpid()))"
    variables = {name: value for name, value in os.environ.items() if name != "_ZHERO_PYTEST_RUN"}
    variables["PYTEST_VERSION"] = pytest.__version__
    assert subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=variables, text=True) == "True\n"


@pytest.mark.release
def test_importing_patches_nothing(tmp_path: Path) -> None:
    program = """
import importlib.metadata, importlib.util, signal, sys
importlib.metadata.entry_points = lambda **_: importlib.metadata.EntryPoints()  # Otherwise kombu imports zhero.
for name in (
    "asyncio concurrent.futures.process concurrent.futures.thread logging.handlers multiprocessing.util subprocess "
    "asgiref.sync celery.app.trace django.db fastapi flask gunicorn.workers.base sqlalchemy.orm uvicorn"
).split():
    if importlib.util.find_spec(name.partition(".")[0]):
        importlib.import_module(name)

def functions(modules):
    owners = [*modules, *(value for module in modules for value in vars(module).values() if type(value) is type)]
    found = {(owner, name): value for owner in owners for name, value in vars(owner).items() if callable(value)}
    return found | {(signal, number): signal.getsignal(number) for number in signal.valid_signals()}

modules = [module for name, module in sys.modules.items() if type(module) is type(sys) and name != "__main__"]
before = functions(modules)
assert "zhero" not in sys.modules
import zhero
zhero.Node
for name, needs in dict(celery="celery", fastapi="fastapi", flask="flask", sqlalchemy="sqlalchemy", web="zmq").items():
    if importlib.util.find_spec(needs):
        importlib.import_module(f"zhero.{name}")
after = functions(modules)
print([key for key, value in before.items() if after.get(key) is not value])
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.stdout == "[]\n", done.stderr


def test_public_names_are_those_that_type_checkers_see() -> None:
    public = {name: getattr(zhero, name) for name in zhero.__all__}
    tree = ast.parse(Path(zhero.__file__).read_text())
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom) and "zhero." in node.module]
    declared = {
        item.name: getattr(sys.modules[node.module], item.name)
        for node in imports
        for item in node.names
        if not item.asname
    }
    assert public == declared
    assert set(zhero.__all__) <= set(dir(zhero))
    with pytest.raises(AttributeError, match="no attribute 'Nod'"):
        _ = zhero.Nod


def test_first_enqueue_can_happen_while_the_program_exits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZHERO_DATA_DIR", "auto")
    run_after_definitions("node = zhero.Node([double]); node.start(); node.stop()", tmp_path)  # creates the inbox
    done = run_after_definitions(
        "atexit.register(lambda: print(clean.options(extra=True).enqueue_sync().task))", tmp_path
    )
    assert done.stdout == "clean\n", done.stderr


def test_engine_of_another_version_is_not_loaded(tmp_path: Path) -> None:
    shutil.copytree(Path(zhero.__file__).parent, tmp_path / "zhero")
    deploy = """open("zhero/_version.py", "w").write('__version__ = "99"'); zhero.Node"""
    assert "was replaced with another version" in run_after_definitions(deploy, tmp_path).stderr
