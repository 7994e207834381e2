"""Tests of the check that finds oversized arguments without encoding them."""

from __future__ import annotations

import tracemalloc
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import pytest

import zhero
from zhero._api.tasks.enqueue import prepare
from zhero._api.tasks.template import JobTemplate
from zhero._model.codec.sizes import any_larger_than, is_larger_than
from zhero._model.codec.values import encode
from zhero.testing import TestNode


def doubled(depth: int) -> list[Any]:
    """Return a small object whose encoding has `2**depth` elements."""
    value: list[Any] = []
    for _ in range(depth):
        value = [value, value]
    return value


@pytest.mark.parametrize(
    "value", [b"x" * 500, "x" * 500, [0] * 500, {"a": ["x" * 250] * 2}, ({"x" * 500},), OrderedDict(a="x" * 500)]
)
def test_check_never_overestimates_the_encoded_size(value: object) -> None:
    params = {"value": value, "other": 1}
    assert not is_larger_than(params, len(encode(params, "params")))
    assert is_larger_than(params, 499)
    assert any_larger_than([{"small": 1}, params], 499)
    assert not any_larger_than([params] * 10, 600)


def test_check_does_not_ask_unknown_objects_for_their_length() -> None:
    class Query:
        def __len__(self) -> int:
            raise AssertionError("the query ran")

    assert not any_larger_than([{"rows": [Query()]}, {"rows": Query()}], 10)


@pytest.mark.parametrize(
    "make", [lambda: b"x" * 100_000_000, lambda: {"pages": ["x" * 100_000] * 1_000}, lambda: doubled(60)]
)
def test_oversized_argument_is_refused_without_being_encoded(make: Callable[[], object]) -> None:
    node, params = TestNode([]), {"value": make()}
    tracemalloc.start()
    try:
        with pytest.raises(zhero.ParamsInvalid, match="max_payload"):
            prepare(node, JobTemplate("store"), [params])
        with pytest.raises(zhero.ParamsInvalid, match="max_payload"):
            prepare(node, JobTemplate("store"), [{"value": 1}, params])
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 50_000_000
