"""Who may import whom: a module imports from its own room and from lower floors, and never in a circle.

The table below is the architecture. Each name in it is a room: a package with all its modules, or a module that stands
alone. A new room has to be entered, and one that is gone taken out.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[1] / "zhero"

FLOORS = """
errors _version logger spelling core.lazy_dataclass
core.limits
core.schema
core.jobs core.membership
core.replication
core.dispatch core.journal
core.failover
core.api
core.recovery core.draining
core.engine
cluster codec runtime.batching runtime.blocking runtime.clock runtime.cron runtime.mailbox runtime.program_exit
views runtime.callers runtime.journal runtime.alarm runtime.lookups
settings runtime.execution runtime.log_limit runtime.network
tasks runtime.driver
planning
hub runtime.adoption runtime.lifecycle
client dead_letters node
testing serving web worker_boot
substitute
django fastapi flask opentelemetry pytest_plugin sentry sqlalchemy
cli
__init__ __main__
demo
sim.coverage sim.workload
sim.trace
sim.model sim.environment
sim.scenario
sim.processes
sim.checkers
sim.faults
sim.simulation
sim.failed sim.runner
sim.__main__
"""
"""Lowest first."""

NEVER = [("runtime", "sim"), ("sim", "runtime")]
"""The two worlds: the first may not import the second, on whatever floors they stand."""

PURE = ("errors", "core")
PURE_IMPORTS = {
    *("__future__", "typing", "collections", "dataclasses", "enum"),
    *("heapq", "bisect", "math", "hashlib", "itertools", "functools", "operator"),
}
PURE_NAMES = {"random": {"Random"}, "datetime": {"timedelta"}}
"""What the core takes only as a type or a plain value: no time, no chance, no I/O is its own."""

THIRD_PARTY = {
    "zmq",
    "msgpack",
    "rich",
    "uvloop",
    "cronsim",
    "django",
    "fastapi",
    "flask",
    "opentelemetry",
    "pytest",
    "sentry_sdk",
    "sqlalchemy",
}


def module_of(file: Path, package: Path) -> str:
    """The dotted name of a file below its package; a subpackage's `__init__` has the name of the folder."""
    parts = file.relative_to(package).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" and len(parts) > 1 else parts)


def is_below(module: str, package: str) -> bool:
    return module == package or module.startswith(f"{package}.")


def imported(file: Path, package: Path) -> Iterator[tuple[int, str, str]]:
    """Line, module and name of each thing that a file imports, wherever in it; relative modules made whole."""
    folder = (package.name, *file.relative_to(package).parts[:-1])
    for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name, ""
        elif isinstance(node, ast.ImportFrom):
            above = folder[: len(folder) + 1 - node.level] if node.level else ()
            base = ".".join([*above, *([node.module] if node.module else [])])
            for alias in node.names:
                yield node.lineno, base, alias.name


def problems(package: Path, floors: str) -> list[str]:
    """What is wrong with a package's imports, each with file and line."""
    levels = [line.split() for line in floors.strip().splitlines()]
    floor_of = {room: level for level, rooms in enumerate(levels) for room in rooms}
    files = {module_of(file, package): file for file in sorted(package.rglob("*.py"))}
    found = [f"the table of floors names {room}, which is gone" for room in floor_of if room not in files]
    imports: dict[str, dict[str, int]] = {}  # module -> which it imports of its own room -> the line
    for module, file in files.items():
        room = room_of(module, floor_of)
        if room is None:
            if not _is_bare(file):
                found.append(f"{file}:1: {module} is not in the table of floors")
            continue
        for line, base, name in imported(file, package):
            target = _target(base, name, package.name, files)
            if target is None:
                complaint = _complaint_about_others(module, base, name)
            elif room_of(target, floor_of) == room and target != module:
                imports.setdefault(module, {}).setdefault(target, line)
                continue
            else:
                complaint = _complaint(module, target, floor_of)
            if complaint:
                found.append(f"{file}:{line}: {module} {complaint}")
    return found + [f"{files[it]}:{line}: {it} imports {to} in a circle" for it, to, line in _circles(imports)]


def room_of(module: str, rooms: dict[str, int]) -> str | None:
    """The room that a module belongs to: the longest name in the table that it stands below."""
    return max((room for room in rooms if is_below(module, room)), key=len, default=None)


def _is_bare(file: Path) -> bool:
    """Whether it is the `__init__` of a package of rooms: at most a docstring."""
    body = ast.parse(file.read_text(encoding="utf-8")).body
    return file.name == "__init__.py" and all(isinstance(it, ast.Expr) for it in body)


def _target(base: str, name: str, package: str, files: dict[str, Path]) -> str | None:
    """Which module of the package is imported; None: one of others."""
    if not is_below(base, package):
        return None
    inside = base.removeprefix(package).lstrip(".")
    whole = f"{inside}.{name}".strip(".")
    return whole if whole in files else inside or "__init__"


def _circles(imports: dict[str, dict[str, int]]) -> Iterator[tuple[str, str, int]]:
    """Imports by which a module reaches itself."""
    for module, targets in imports.items():
        for target, line in targets.items():
            seen, ahead = {target}, [target]
            while ahead:
                new = imports.get(ahead.pop(), {}).keys() - seen
                seen |= new
                ahead += new
            if module in seen:
                yield module, target, line


def _complaint_about_others(module: str, base: str, name: str) -> str | None:
    top = base.partition(".")[0]
    if any(is_below(module, pure) for pure in PURE):
        allowed = top in PURE_IMPORTS or name in PURE_NAMES.get(base, ())
        return None if allowed else f"is pure and may not import {base} {name}".rstrip()
    known = top in sys.stdlib_module_names or top in THIRD_PARTY
    return None if known else f"imports {base}, which is no dependency"


def _complaint(module: str, target: str, floor_of: dict[str, int]) -> str | None:
    room, into = room_of(module, floor_of), room_of(target, floor_of)
    assert room is not None
    if into is None:
        return f"imports {target}, which is not in the table of floors"
    if any(is_below(module, one) and is_below(target, other) for one, other in NEVER):
        return f"imports {target}: the two worlds may not know one another"
    if floor_of[into] >= floor_of[room]:
        return f"imports {target}, which does not stand on a lower floor"
    return None


def test_every_import_leads_to_a_lower_floor() -> None:
    found = problems(PACKAGE, FLOORS)
    assert not found, "\n" + "\n".join(found)


# --- the check itself ---------------------------------------------------------------------------------------------

SMALL = """
errors config
core.values
core.jobs
runtime.driver sim.simulation
sim.late
node
__init__
"""


@pytest.fixture
def package(tmp_path: Path) -> Path:
    for level in SMALL.split():
        file = tmp_path / "zhero" / (level.replace(".", "/") + ".py")
        if level == "core.jobs":
            file = tmp_path / "zhero" / "core" / "jobs" / "store.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    for folder in ("core", "core/jobs", "runtime", "sim"):
        (tmp_path / "zhero" / folder / "__init__.py").touch()
    return tmp_path / "zhero"


@pytest.mark.parametrize(
    ("file", "code"),
    [
        ("core/values.py", "from ..config import LIMIT"),
        ("core/values.py", "from collections.abc import Mapping\nfrom random import Random"),
        ("errors.py", "from datetime import timedelta"),
        ("runtime/driver.py", "import asyncio, zmq\nfrom .. import config\nfrom ..core import values"),
        ("core/jobs/queue.py", "from . import store\nfrom ..values import JobId"),
        ("node.py", "import zhero.runtime.driver\nfrom .runtime import driver"),
        ("__init__.py", "from .node import Node"),
    ],
)
def test_what_stands_lower_may_be_imported(file: str, code: str, package: Path) -> None:
    (package / file).write_text(code)
    assert problems(package, SMALL) == []


@pytest.mark.parametrize(
    ("file", "line", "complaint"),
    [
        ("config.py", "from .errors import Bug", "imports errors, which does not stand on a lower floor"),
        ("config.py", "from .core.values import JobId", "imports core.values, which does not"),
        ("core/values.py", "from .. import node", "imports node, which does not"),
        ("core/values.py", "import zhero.node", "imports node, which does not"),
        ("node.py", "from zhero import Node", "imports __init__, which does not"),
        ("node.py", "from . import Node", "imports __init__, which does not"),
        ("node.py", "from .missing import Node", "imports missing"),
        ("sim/late.py", "from ..runtime.driver import Driver", "may not know one another"),
        ("sim/late.py", "from ..runtime import driver", "may not know one another"),
        ("core/values.py", "import time", "is pure and may not import time"),
        ("core/values.py", "import random", "is pure and may not import random"),
        ("core/values.py", "from random import random", "is pure and may not import random random"),
        ("errors.py", "from datetime import datetime", "is pure and may not import datetime datetime"),
        ("errors.py", "import msgpack", "is pure and may not import msgpack"),
        ("node.py", "import requests", "imports requests, which is no dependency"),
    ],
)
def test_anything_else_is_refused_with_file_and_line(file: str, line: str, complaint: str, package: Path) -> None:
    (package / file).write_text(f"if True:\n    def late() -> None:\n        {line}\n")
    (told,) = problems(package, SMALL)
    assert told.startswith(f"{package / file}:3: ")
    assert complaint in told


def test_a_file_that_is_not_in_the_table_is_refused(package: Path) -> None:
    (package / "core" / "extra.py").touch()
    assert problems(package, SMALL) == [f"{package / 'core' / 'extra.py'}:1: core.extra is not in the table of floors"]


def test_modules_of_one_room_may_not_import_one_another_in_a_circle(package: Path) -> None:
    jobs = package / "core" / "jobs"
    (jobs / "store.py").write_text("from .queue import Queue")
    (jobs / "queue.py").write_text("from . import shard")
    (jobs / "shard.py").write_text("\nfrom .store import Store")
    assert problems(package, SMALL) == [
        f"{jobs / 'queue.py'}:1: core.jobs.queue imports core.jobs.shard in a circle",
        f"{jobs / 'shard.py'}:2: core.jobs.shard imports core.jobs.store in a circle",
        f"{jobs / 'store.py'}:1: core.jobs.store imports core.jobs.queue in a circle",
    ]


def test_a_line_of_the_table_without_a_file_is_refused(package: Path) -> None:
    assert problems(package, SMALL + "\nextra") == ["the table of floors names extra, which is gone"]
