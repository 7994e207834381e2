"""`zhero generate`: create the file of a new task, and a passing test for it.

For example, `zhero generate say_hello` writes `tasks/say_hello.py` and `tests/test_say_hello.py`. If one of these files
already exists, the command writes nothing.
"""

import keyword
import re
from datetime import timedelta
from pathlib import Path

from zhero._api.tasks import times
from zhero._system.errors import TaskInvalid

TASK_TEMPLATE = '''\
"""The {function} task."""

{imports}import zhero


@zhero.task{options}
async def {function}() -> None:
    """Describe the task here. Add its arguments as annotated parameters."""
'''

TEST_TEMPLATE = '''\
"""Run the {function} task directly, without a node."""

import asyncio
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from {package}.{function} import {function}  # noqa: E402


def test_{function}_runs() -> None:
    assert asyncio.run({function}.run()) is None
'''

RESERVED = {*keyword.kwlist, "asyncio", "zhero"}
"""Names that a generated function cannot have, because they are keywords or the generated files import them."""

_UNITS_MS = {"days": 86_400_000, "hours": 3_600_000, "minutes": 60_000, "seconds": 1_000, "milliseconds": 1}


def generate(name: str, scope: str, frequency_ms: int, folder: Path) -> list[Path]:
    """Write the files of a new task, and return their paths.

    Args:
        name: The name of the task. It is converted to snake case, and also names the function and the files.
        scope: "any" or "all".
        frequency_ms: The interval between runs, or 0 for a task that is not periodic.
        folder: The tasks folder. It is created if necessary.

    Raises:
        TaskInvalid: The name, the folder name or the frequency is invalid.
        FileExistsError: One of the files already exists.
        OSError: A file cannot be written.
    """
    function = to_snake_case(name)
    if not re.fullmatch(r"[A-Za-z0-9_ .:-]+", name) or not function.isidentifier() or function in RESERVED:
        raise TaskInvalid(f"invalid task name {name!r}: use a valid Python function name, such as say_hello")
    package = folder.resolve().name
    if not package.isidentifier() or keyword.iskeyword(package):
        raise TaskInvalid(f"invalid tasks folder {folder}: use a name that Python can import, such as `tasks`")
    try:
        times.frequency_ms(timedelta(milliseconds=frequency_ms))
    except ValueError as error:
        raise TaskInvalid(f"frequency {frequency_ms}: {error}") from None
    imports = "from datetime import timedelta\n\n" if frequency_ms else ""
    files = {
        folder / f"{function}.py": TASK_TEMPLATE.format(
            function=function, imports=imports, options=_format_options(scope, frequency_ms)
        ),
        folder.parent / "tests" / f"test_{function}.py": TEST_TEMPLATE.format(function=function, package=package),
    }
    for file in files:
        if file.exists():
            raise FileExistsError(f"{file} already exists, so nothing was written")
    for file, text in files.items():
        file.parent.mkdir(parents=True, exist_ok=True)
        with open(file, "x", encoding="utf-8") as stream:
            stream.write(text)
    return list(files)


def _format_options(scope: str, frequency_ms: int) -> str:
    """Return the options for `@zhero.task` as source code in parentheses, or "" if all options have their defaults."""
    arguments = [] if scope == "any" else [f'scope="{scope}"']
    if frequency_ms:
        unit, unit_ms = next((unit, unit_ms) for unit, unit_ms in _UNITS_MS.items() if frequency_ms % unit_ms == 0)
        arguments.append(f"frequency=timedelta({unit}={frequency_ms // unit_ms})")
    return f"({', '.join(arguments)})" if arguments else ""


def to_snake_case(name: str) -> str:
    """Convert a name such as `sayHello`, `SayHello` or `say-hello` to `say_hello`."""
    separated = re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", name)
    return re.sub(r"\W+", "_", separated).strip("_").lower()
