"""Tests of the calling conventions of task functions, and of argument checking."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import datetime
from enum import Enum
from typing import Any

import pytest

import zhero
from tests.support.fake_hub import FakeHub
from zhero._api.tasks.signature import Signature
from zhero._system.errors import ParamsInvalid

Received = tuple[Any, ...]


def one_by_one(to: str, subject: str = "hi") -> Received:
    return (to, subject)


def any_keys(**values: Any) -> Received:
    return (values,)


def as_dict(params: dict[str, Any]) -> Received:
    return (params,)


def node_first(api: Any, to: str, *, subject: str = "hi") -> Received:
    return (api, to, subject)


def node_and_any_keys(api: Any, **values: Any) -> Received:
    return (api, values)


def api_and_dict(api: Any, params: dict[str, Any]) -> Received:
    return (api, params)


def only_node(api: Any) -> Received:
    return (api,)


def nothing() -> Received:
    return ()


def with_varargs(to: str, subject: str = "hi", *others: int) -> Received:
    return (to, subject, *others)


def only_varargs(*others: int) -> Received:
    return others


def as_list(params: list[int]) -> Received:
    return (params,)


def as_options(params: Mapping[str, Any] | None, verbose: bool = False) -> Received:
    return (params, verbose)


def as_anything(params: Any) -> Received:
    return (params,)


class Holder:
    def run(self, to: str) -> Received:
        return (to,)


@pytest.mark.parametrize(
    ("function", "params", "expected"),
    [
        (one_by_one, {"to": "ann"}, ("ann", "hi")),
        (one_by_one, {"subject": "x", "to": "ann"}, ("ann", "x")),
        (any_keys, {"a": 1}, ({"a": 1},)),
        (any_keys, {}, ({},)),
        (as_dict, {"a": 1}, ({"a": 1},)),
        (as_dict, {}, ({},)),
        (as_anything, {"a": 1}, ({"a": 1},)),
        (as_dict, {"params": 1}, ({"params": 1},)),
        (node_first, {"to": "ann"}, ("NODE", "ann", "hi")),
        (node_and_any_keys, {"a": 1}, ("NODE", {"a": 1})),
        (api_and_dict, {"a": 1}, ("NODE", {"a": 1})),
        (api_and_dict, {"api": 1}, ("NODE", {"api": 1})),
        (only_node, {}, ("NODE",)),
        (nothing, {}, ()),
        (with_varargs, {"to": "ann", "others": [1, 2]}, ("ann", "hi", 1, 2)),
        (with_varargs, {"subject": "x", "to": "ann"}, ("ann", "x")),
        (only_varargs, {}, ()),
        (as_list, {"params": [1]}, ([1],)),
        (Holder().run, {"to": "ann"}, ("ann",)),
    ],
)
def test_arguments_are_passed_in_the_form_that_the_function_signature_expects(
    function: Callable[..., Received], params: dict[str, Any], expected: Received
) -> None:
    signature = Signature(function)
    signature.check("it", params)
    assert signature.make_caller(function, "NODE")(params) == expected


@pytest.mark.parametrize(
    ("function", "params", "key"),
    [
        (one_by_one, {}, "'to' is missing"),
        (one_by_one, {"subject": "x"}, "'to' is missing"),
        (one_by_one, {"to": "ann", "sub": "x"}, "unexpected argument 'sub'"),
        (one_by_one, {"to": "ann", 5: "x"}, "argument name 5"),
        (any_keys, {b"a": 1}, "argument name b'a'"),
        (as_dict, {1: 1}, "argument name 1"),
        (node_first, {}, "'to' is missing"),
        (node_first, {"to": "ann", "api": 1}, "unexpected argument 'api'"),
        (node_and_any_keys, {"api": 1}, "unexpected argument 'api'"),
        (nothing, {"a": 1}, "unexpected argument 'a'"),
    ],
)
def test_mismatched_arguments_error_names_task_and_key(
    function: Callable[..., Received], params: dict[Any, Any], key: str
) -> None:
    with pytest.raises(ParamsInvalid, match=f"task it: .*{key}"):
        Signature(function).check("it", params)


def test_misspelled_argument_error_suggests_the_closest_name() -> None:
    with pytest.raises(ParamsInvalid, match=r"'subjct'; did you mean 'subject'\?"):
        Signature(one_by_one).check("it", {"to": "ann", "subjct": "x"})


@pytest.mark.parametrize(
    ("function", "args", "kwargs", "params"),
    [
        (one_by_one, ("ann",), {}, {"to": "ann"}),
        (one_by_one, ("ann", "x"), {}, {"to": "ann", "subject": "x"}),
        (one_by_one, ("ann",), {"subject": "x"}, {"to": "ann", "subject": "x"}),
        (node_first, ("ann",), {}, {"to": "ann"}),
        (as_dict, ({"a": 1},), {}, {"a": 1}),
        (api_and_dict, ({"a": 1},), {}, {"a": 1}),
        (api_and_dict, (), {"a": 1}, {"a": 1}),
        (api_and_dict, (), {"params": {"a": 1}}, {"a": 1}),
        (as_dict, (), {"params": {"params": 1}}, {"params": 1}),
        (as_dict, (), {"params": 1, "a": 1}, {"params": 1, "a": 1}),
        (as_options, (), {"params": {"a": 1}}, {"a": 1}),
        (as_list, ([1],), {}, {"params": [1]}),
        (as_list, (), {"params": [1]}, {"params": [1]}),
        (with_varargs, ("ann", "x", 1, 2), {}, {"to": "ann", "subject": "x", "others": [1, 2]}),
        (only_varargs, (1,), {}, {"others": [1]}),
    ],
)
def test_call_arguments_are_bound_to_parameter_names(
    function: Callable[..., Received], args: Received, kwargs: dict[str, Any], params: dict[str, Any]
) -> None:
    assert Signature(function).bind("it", args, kwargs) == params


def test_dict_passed_by_the_caller_is_copied() -> None:
    given = {"a": 1}
    assert Signature(as_dict).bind("it", (given,), {}) is not given


@pytest.mark.parametrize(
    ("function", "args", "kwargs", "message"),
    [
        (one_by_one, ("ann", "x", "y"), {}, "got 3, but the function takes 2"),
        (one_by_one, ("ann",), {"to": "bob"}, "'to' is given twice"),
        (any_keys, (1,), {}, "too many positional arguments: got 1"),
        (as_dict, ({}, {}), {}, "or one dict"),
        (as_dict, ({},), {"a": 1}, "or one dict"),
        (as_dict, (5,), {}, "or one dict"),
        (as_dict, (), {"params": 5}, "must be a dict"),
        (as_options, (), {"params": {}, "verbose": True}, "'verbose' cannot be passed separately"),
        (only_varargs, (), {"others": "ann"}, r"params\['others'\]: expected a list"),
    ],
)
def test_arguments_that_do_not_match_the_function_signature_are_rejected(
    function: Callable[..., Received], args: Received, kwargs: dict[str, Any], message: str
) -> None:
    with pytest.raises(ParamsInvalid, match=f"task it: .*{message}"):
        zhero.task(name="it")(function).on(FakeHub()).enqueue_soon(*args, **kwargs)


class Kind(Enum):
    REST = "rest"


@pytest.mark.parametrize("annotation", [str, "str", dict[str, str], Kind, str | None, datetime])
def test_parameter_named_api_cannot_be_annotated_with_a_data_type(annotation: Any) -> None:
    def call(api: Any, path: str) -> None: ...

    call.__annotations__["api"] = annotation
    with pytest.raises(ValueError, match=r"receives the node, .*: rename the parameter"):
        Signature(call)


@pytest.mark.parametrize(
    "annotation", [Any, object, "zhero.Node", Holder, Holder | None, Callable[..., Any], "Missing"]
)
def test_parameter_named_api_is_reserved_for_the_node_object(annotation: Any) -> None:
    def call(api: Any, path: str) -> None: ...

    call.__annotations__["api"] = annotation
    assert Signature(call).takes_api


def with_callback(api: object, params: dict[str, Any], next: Any) -> None: ...
def with_more(params: dict[str, Any], more: int) -> None: ...
def by_position(to: str, /) -> None: ...


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (with_callback, "return or raise instead of using a callback"),
        (with_more, "more would never be passed"),
        (by_position, "remove the '/'"),
        (5, "cannot inspect the function's parameters"),
    ],
)
def test_function_with_an_unsupported_signature_is_rejected(function: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Signature(function)


def test_function_that_takes_a_dict_of_arguments_may_also_have_optional_parameters() -> None:
    def lenient(params: dict[str, Any], more: int = 3, *rest: int) -> int:
        return more

    assert Signature(lenient).make_caller(lenient, None)({}) == 3
