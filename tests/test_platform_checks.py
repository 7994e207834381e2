"""Check that no module outside `zhero/_system/os/` asks which operating system it runs on."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[1] / "zhero"

QUESTIONS = {
    *("sys.platform", "sys.getwindowsversion", "os.name", "os.uname", "sysconfig.get_platform"),
    *("platform.system", "platform.platform", "platform.uname", "platform.mac_ver", "platform.win32_ver"),
}
ONE_SYSTEM_MODULES = {"fcntl", "grp", "pwd", "resource", "termios", "msvcrt", "winreg", "_winapi"}
VARYING_MODULES = {"errno", "mmap", "os", "select", "signal", "socket", "time"}
"""Modules whose names differ between systems. A test for one of their names is a test for the system."""
KERNEL_PATH = re.compile(r"/(proc|sys)(/|$)")


def questions_in(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line and a description of each place where the code depends on the operating system."""
    tree = ast.parse(source)
    imported = {
        alias.asname or alias.name: alias.name
        for node in ast.walk(tree)
        if isinstance(node, ast.Import)
        for alias in node.names
    }
    for node in ast.walk(tree):
        match node:
            case ast.Import(names):
                modules = ONE_SYSTEM_MODULES.intersection(alias.name for alias in names)
                yield from ((node.lineno, f"imports {module}") for module in modules)
            case ast.ImportFrom(module, names, 0):
                if module in ONE_SYSTEM_MODULES or QUESTIONS.intersection(f"{module}.{alias.name}" for alias in names):
                    yield node.lineno, f"imports from {module}"
            case ast.Attribute(ast.Name(name), attribute) if f"{imported.get(name)}.{attribute}" in QUESTIONS:
                yield node.lineno, f"reads {imported[name]}.{attribute}"
            case ast.Call(ast.Name("hasattr"), [ast.Name(name), _]) | ast.Call(
                ast.Name("getattr"), [ast.Name(name), _, _]
            ):
                if imported.get(name) in VARYING_MODULES:
                    yield node.lineno, f"tests for a name in {imported[name]}"
            case ast.Constant(str(text)) if KERNEL_PATH.match(text):
                yield node.lineno, f"uses {text}"


@pytest.mark.slow
def test_only_the_system_layer_asks_for_the_operating_system() -> None:
    found = [
        f"{file}:{line}: {question}"
        for file in sorted(PACKAGE.rglob("*.py"))
        if not file.is_relative_to(PACKAGE / "_system" / "os")
        for line, question in questions_in(file.read_text(encoding="utf-8"))
    ]
    assert not found, "use or add an operation of zhero/_system/os/:\n" + "\n".join(found)


@pytest.mark.parametrize(
    "code",
    [
        "import sys; sys.platform == 'linux'",
        "import os as system; system.name",
        "from sys import platform",
        "import platform; platform.system()",
        "def lock():\n    import fcntl",
        "from resource import getrlimit",
        "import os; hasattr(os, 'fork')",
        "import os; getattr(os, 'O_BINARY', 0)",
        "open(f'/proc/{pid}/stat')",
        "Path('/sys', 'fs')",
    ],
)
def test_question_is_found(code: str) -> None:
    assert len([*questions_in(code)]) == 1


@pytest.mark.parametrize(
    "code", ["from .platform import name", "def f(signal): getattr(signal, 'run_in', None)", "url = '/processes'"]
)
def test_similar_code_is_accepted(code: str) -> None:
    assert not [*questions_in(code)]
