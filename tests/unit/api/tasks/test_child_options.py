"""The options `grace`, `jobs_per_child` and `child_memory`, and the argument of `on_child_start`."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

import zhero
from tests.support.fake_hub import handler_of
from zhero._runtime.executor.handlers import ChildOptions


def convert() -> None:
    pass


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ChildOptions(5_000, None, None)),
        ({"grace": 0, "jobs_per_child": 3}, ChildOptions(0, 3, None)),
        ({"grace": timedelta(seconds=2), "child_memory": "1.5GiB"}, ChildOptions(2_000, None, 3 * 2**29)),
        ({"child_memory": "200 MB"}, ChildOptions(5_000, None, 200_000_000)),
        ({"child_memory": 2**30}, ChildOptions(5_000, None, 2**30)),
    ],
)
def test_options_reach_the_handler(options: dict[str, Any], expected: ChildOptions) -> None:
    assert handler_of(zhero.task(executor="process", **options)(convert)).child == expected


@pytest.mark.parametrize("options", [{"grace": 5}, {"jobs_per_child": 1}, {"child_memory": "1GiB"}])
def test_option_is_refused_with_another_executor(options: dict[str, Any]) -> None:
    with pytest.raises(zhero.TaskInvalid, match="add executor='process'"):
        zhero.task(**options)(convert)


def test_attribute_with_the_name_of_an_option_is_that_option() -> None:
    class Remind(zhero.Task):
        name = "remind"
        grace = "3d"

        def run(self) -> None:
            pass

    with pytest.raises(zhero.TaskInvalid, match="grace applies only to child processes"):
        Remind()


async def coroutine() -> None:
    pass


@pytest.mark.parametrize("function", [lambda: None, coroutine, test_options_reach_the_handler, print])
def test_hook_that_a_child_cannot_call_is_refused(function: Any) -> None:
    with pytest.raises(zhero.ConfigError, match="top level of a module"):
        zhero.on_child_start(function)
