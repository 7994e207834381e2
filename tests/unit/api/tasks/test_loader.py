"""Tests of task discovery in folders, modules and lists."""

from __future__ import annotations

import importlib
import itertools
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from tests.support.fake_hub import handler_of
from zhero._api.tasks.decorator import task
from zhero._api.tasks.loader import load
from zhero._api.tasks.task import Task
from zhero._api.tasks.template import definition_of
from zhero._system.errors import TaskDuplicate, TaskInvalid

HEAD = "from zhero._api.tasks.decorator import task\nfrom zhero._api.tasks.task import Task\n"

HELLO_AND_GOODBYE = """
@task(name="sayHello", frequency="1s")
async def hello(api, params):
    api.log("Hello")

@task(name="sayGoodbye", frequency="2s")
async def goodbye(api, params):
    api.log("Goodbye")
"""

_stamps = itertools.count(1_700_000_000)


@pytest.fixture(autouse=True)
def restore_imports() -> Iterator[None]:
    """Restore `sys.path` and `sys.modules` after each test."""
    path, modules = list(sys.path), set(sys.modules)
    yield
    sys.path[:] = path
    for name in set(sys.modules) - modules:
        del sys.modules[name]


@pytest.fixture
def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An application folder that is the working directory and is on `sys.path`."""
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return tmp_path


def write(file: Path, code: str, *, head: str = HEAD) -> Path:
    """Write a file with a unique modification time, so that even a rapid edit is detected."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(head + code)
    stamp = next(_stamps)
    os.utime(file, (stamp, stamp))
    return file


def one_task(name: str, body: str = "pass") -> str:
    return f"@task(name={name!r})\ndef {name}():\n    {body}\n"


def names(tasks: list[Task]) -> list[str]:
    return [loaded.name for loaded in tasks]


# --- folders ---


def test_tasks_are_found_regardless_of_file_name(tmp_path: Path) -> None:
    write(tmp_path / "tasks" / "greetings.py", HELLO_AND_GOODBYE)
    write(tmp_path / "tasks" / "whatever.py", one_task("sayHi"))
    assert names(load(tmp_path / "tasks")) == ["sayHello", "sayGoodbye", "sayHi"]


def test_folder_is_loaded_recursively_in_sorted_order(tmp_path: Path) -> None:
    for number, path in enumerate(["z.py", "b/a.py", "b/c/d.py", "a.py", "b.py"]):
        write(tmp_path / path, one_task(f"task{number}"))
    assert names(load(tmp_path)) == ["task3", "task1", "task2", "task4", "task0"]


def test_hidden_compiled_and_non_python_files_are_skipped(tmp_path: Path) -> None:
    for path in [".hidden.py", ".git/hook.py", "__pycache__/old.py", "notes.txt", "old.pyc", "__main__.py", "x.py.bak"]:
        write(tmp_path / path, "raise SystemExit('loaded')")
    write(tmp_path / "good.py", one_task("good"))
    assert names(load(tmp_path)) == ["good"]


def test_missing_folder_is_refused(tmp_path: Path) -> None:
    with pytest.raises(TaskInvalid, match="there is no tasks folder or file"):
        load(tmp_path / "tasks")


def test_relative_folder_and_single_file_can_be_loaded(tmp_path: Path) -> None:
    file = write(tmp_path / "tasks" / "one.py", one_task("one"))
    write(tmp_path / "tasks" / "two.py", one_task("two"))
    assert names(load("tasks", base=tmp_path)) == ["one", "two"]
    assert names(load(str(file))) == ["one"]


def test_loader_finds_tasks_defined_as_functions_classes_objects_and_dicts(tmp_path: Path) -> None:
    code = """
    from types import SimpleNamespace

    @task
    async def decorated(): ...

    class Cleaning(Task):
        name = "class"
        def run(self): ...

    class Sized(Task):
        name = "instance"
        def __init__(self, size): self.size = size
        def run(self): return self.size

    sized = Sized(5)

    def run(api, params): ...

    as_dict = {"name": "dict", "description": "d", "scope": "any", "frequency": 0, "run": run}
    as_object = SimpleNamespace(name="object", description="d", scope="all", frequency=0, run=run)

    class Origin:
        name, description, scope, frequency = "own", "d", "any", 0
        def run(self, api, params): ...

    origin = Origin()
    """
    write(tmp_path / "forms.py", "\n".join(line[4:] for line in code.splitlines()))
    tasks = {item.name: item for item in load(tmp_path)}
    assert list(tasks) == ["decorated", "class", "instance", "dict", "object", "own"]
    assert handler_of(tasks["instance"]).call({}) == 5


def test_base_classes_and_other_objects_are_ignored(tmp_path: Path) -> None:
    code = """
class _Base(Task):
    def run(self): ...

class Mixin(Task):
    retries = 3

class Good(_Base, Mixin):
    name = "good"

class Evasive:
    def __getattr__(self, name):
        raise RuntimeError("asked")

import subprocess, asyncio
settings = {"name": "app", "description": "of mine"}
commands = [{"run": len}]
"""
    write(tmp_path / "good.py", code)
    write(
        tmp_path / "other.py",
        "from zhero._api.tasks.decorator import task, FunctionTask\nfrom zhero._api.tasks.task import Task\n",
    )
    (loaded,) = load(tmp_path)
    assert (loaded.name, definition_of(loaded).options.retries) == ("good", 3)


def test_loader_does_not_read_attributes_of_unrelated_imported_objects(app: Path) -> None:
    write(
        app / "lib.py",
        "class Proxy:\n    def __getattr__(self, name):\n        raise RuntimeError(name)\nproxy = Proxy()\n",
    )
    write(app / "tasks" / "one.py", "from lib import proxy\n" + one_task("one"))
    assert names(load("tasks")) == ["one"]


# --- module names ---


def test_loader_and_normal_import_return_the_same_task_object(app: Path) -> None:
    write(app / "tasks" / "mail.py", one_task("send_email"))
    (loaded,) = load("tasks")
    assert importlib.import_module("tasks.mail").send_email is loaded


def test_imported_file_is_not_executed_again(app: Path) -> None:
    write(app / "tasks" / "__init__.py", "")
    write(app / "tasks" / "sub" / "mail.py", one_task("send_email"))
    module = importlib.import_module("tasks.sub.mail")
    (loaded,) = load(app / "tasks")
    assert loaded is module.send_email


def test_folder_without_an_importable_name_is_loaded(tmp_path: Path) -> None:
    write(tmp_path / "my-tasks" / "os.py", one_task("one"))
    write(tmp_path / "my-tasks" / "1st.py", one_task("first"))
    (first, one) = load(tmp_path / "my-tasks")
    assert names([first, one]) == ["first", "one"]
    assert os.path is sys.modules["os"].path
    assert load(tmp_path / "my-tasks") == [first, one]


def test_task_file_does_not_shadow_an_imported_module(app: Path) -> None:
    write(app / "json.py", one_task("one"))  # `json` has been imported from elsewhere
    assert names(load(app / "json.py")) == ["one"]
    assert hasattr(sys.modules["json"], "dumps")


def test_task_imported_by_several_files_is_loaded_once(app: Path) -> None:
    write(app / "tasks" / "a.py", "from tasks.b import one\n" + one_task("two"))
    write(app / "tasks" / "b.py", one_task("one"))
    write(app / "tasks" / "__init__.py", "from tasks.b import one\n")
    write(app / "lib" / "shared.py", one_task("shared") + "class Other(Task):\n    name = 'o'\n")
    write(app / "tasks" / "c.py", "from lib.shared import *\nurgent = shared.options(priority=9)\n")
    assert names(load("tasks")) == ["two", "one", "shared"]


# --- bad files ---


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("def broken(:\n", "SyntaxError"),
        ("import no_such_module_anywhere\n", "ModuleNotFoundError: .*no_such_module_anywhere"),
        ("1 / 0\n", "ZeroDivisionError"),
        ("raise SystemExit(3)\n", "SystemExit"),
        ("@task(frequency=5)\ndef tick(): ...\n", "task tick: frequency=5"),
        ("@task(frequncy=5)\ndef tick(): ...\n", "task tick: unknown option 'frequncy'"),
        ("class Tick(Task):\n    scope = 'some'\n    def run(self): ...\n", "class Tick: scope='some'"),
        ("class Tick(Task):\n    def run(self): ...\n", "class Tick: name is missing"),
        ("class Tick(Task):\n    name = 'tick'\n", "class Tick: the method `run` is missing"),
        (
            "class Tick(Task):\n    name = 'tick'\n    def run(self): ...\n    def __init__(self, n): ...\n",
            "class Tick: cannot be instantiated without arguments",
        ),
        (
            "tick = {'name': 'tick', 'description': 'd', 'scope': 'any', 'run': print}\n",
            "task tick: frequency is missing",
        ),
        ("tick = {'description': 'd', 'scope': 'any', 'frequency': 0, 'run': print}\n", "name is missing"),
        ("tick = {'name': 'tick', 'description': 'd', 'scope': 'any', 'frequency': 0}\n", "task tick: run is missing"),
        (
            "tick = {'name': 'tick', 'description': 'd', 'scope': 'any', 'frequency': '5', 'run': print}\n",
            "frequency='5'",
        ),
    ],
)
def test_error_for_an_invalid_task_file_names_the_file_and_the_problem(code: str, message: str, tmp_path: Path) -> None:
    write(tmp_path / "good.py", one_task("good"))
    file = write(tmp_path / "tick.py", code)
    with pytest.raises(TaskInvalid, match=message) as caught:
        load(tmp_path)
    assert str(caught.value).startswith(f"{file}: ")
    assert caught.value.__cause__ is not None


def test_invalid_file_leaves_no_partial_module(tmp_path: Path) -> None:
    before = set(sys.modules)
    file = write(tmp_path / "tick.py", "1 / 0\n")
    with pytest.raises(TaskInvalid):
        load(tmp_path)
    assert set(sys.modules) == before
    write(file, one_task("tick"))
    assert names(load(tmp_path)) == ["tick"]


def test_duplicate_name_error_names_both_files(tmp_path: Path) -> None:
    one, two = (write(tmp_path / name, one_task("same")) for name in ("one.py", "two.py"))
    with pytest.raises(TaskDuplicate, match="'same'") as caught:
        load(tmp_path)
    assert str(one) in str(caught.value)
    assert str(two) in str(caught.value)


# --- modules and lists ---


@task
def listed() -> int:
    return 1


class Listed(Task):
    name = "class"

    def run(self) -> int:
        return 2


DICT_FORM: dict[str, Any] = {
    "name": "dict",
    "description": "d",
    "scope": "any",
    "frequency": 0,
    "run": lambda params: 3,
}


def test_task_listed_repeatedly_in_any_form_is_loaded_once(tmp_path: Path) -> None:
    write(tmp_path / "one.py", one_task("one"))
    given = [listed, Listed, DICT_FORM, tmp_path, listed, listed.options(priority=3), Listed, DICT_FORM, str(tmp_path)]
    tasks = load(given)
    assert names(tasks) == ["listed", "class", "dict", "one"]
    assert [handler_of(item).call({}) for item in tasks] == [1, 2, 3, None]


def test_single_task_can_be_loaded_without_wrapping_it_in_a_list() -> None:
    assert [names(load(item)) for item in (listed, Listed, DICT_FORM)] == [["listed"], ["class"], ["dict"]]


def test_invalid_list_element_is_rejected() -> None:
    with pytest.raises(TaskInvalid):
        load([listed, 5])
    with pytest.raises(TaskInvalid, match="decorate it"):
        load([len])


def test_duplicate_name_error_names_both_list_positions() -> None:
    other = task(name="listed")(lambda: None)
    with pytest.raises(TaskDuplicate, match=r"item 1 of the list of tasks and in item 3"):
        load([listed, Listed, other])


def test_loading_a_module_also_loads_the_tasks_that_the_module_imports(app: Path) -> None:
    write(app / "one.py", one_task("one"))
    write(app / "all_tasks.py", "from one import one\nfrom zhero._api.tasks.task import Task\n" + one_task("two"))
    assert names(load(importlib.import_module("all_tasks"))) == ["one", "two"]


def test_package_includes_tasks_of_all_its_modules(app: Path) -> None:
    write(app / "jobs" / "__init__.py", "from jobs.mail import mail\n" + one_task("first"))
    write(app / "jobs" / "mail.py", one_task("mail"))
    write(app / "jobs" / "deep" / "clean.py", one_task("clean"))
    assert names(load(importlib.import_module("jobs"))) == ["mail", "first", "clean"]


def test_invalid_definition_error_names_its_module() -> None:
    module = ModuleType("mine")
    module.__dict__["tick"] = {**DICT_FORM, "frequency": 5}
    with pytest.raises(TaskInvalid, match=r"^module mine: task dict: frequency=5"):
        load(module)


def test_lazily_imported_task_is_loaded_but_a_lazy_module_is_not(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    write(tmp_path / "lazy_source.py", "import zhero\n@zhero.task\ndef tick(): ...")
    module = ModuleType("jobs")
    exec("lazy import not_installed\nlazy from lazy_source import tick", vars(module))
    assert names(load(module)) == ["tick"]
    exec("lazy from not_installed import tock", vars(module))
    with pytest.raises(TaskInvalid, match=r"the lazy import of tock.*not_installed"):
        load(module)
