"""The traceback of a failed job is the text that Python would print, although stacks are formatted only once."""

from __future__ import annotations

import traceback
from collections.abc import Callable

import pytest

from zhero._runtime.executor.failures import failure_from_exception


def plain(number: int) -> None:
    error = ValueError(f"number {number}")
    error.add_note(f"note {number}")
    raise error


def same_line(number: int) -> object:
    return [1][number] + {}[number]


def caused(number: int) -> None:
    try:
        plain(number)
    except ValueError as error:
        raise KeyError(number) from error


def in_handler(number: int) -> None:
    try:
        caused(number)
    except KeyError:
        same_line(number)


def suppressed(number: int) -> None:
    try:
        plain(number)
    except ValueError:
        raise KeyError(number) from None


def grouped(number: int) -> None:
    raise ExceptionGroup("several", [caught(caused, number), ExceptionGroup("inner", [caught(plain, 1), OSError()])])


def cyclic(number: int) -> None:
    first, second = caught(plain, number), caught(same_line, number)
    first.__cause__, second.__cause__ = second, first
    raise first


def recursive(number: int, depth: int = 20) -> None:
    return recursive(number, depth - 1) if depth > number else plain(number)


def invalid_syntax(number: int) -> None:
    compile(f"{number} +", "<text>", "exec")


def caught(function: Callable[[int], object], number: int) -> Exception:
    try:
        function(number)
    except Exception as error:
        return error
    raise AssertionError


@pytest.mark.parametrize(
    "function", [plain, same_line, caused, in_handler, suppressed, grouped, cyclic, recursive, invalid_syntax]
)
def test_traceback_equals_the_standard_text(function: Callable[[int], object]) -> None:
    for number in (0, 1, 0, 2):
        error = caught(function, number)
        assert failure_from_exception(error).traceback == "".join(traceback.format_exception(error))


def test_equal_functions_in_different_files_have_their_own_tracebacks() -> None:
    for name in ("one.py", "two.py"):
        scope: dict[str, Callable[[int], object]] = {}
        exec(compile("def fail(number): 1 / 0", name, "exec"), scope)
        assert name in failure_from_exception(caught(scope["fail"], 0)).traceback
