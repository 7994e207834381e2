"""Tests of the introspection of task functions under many kinds of decorators."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from typing import Any

import pytest

from zhero._api.tasks.functions import is_coroutine_function, is_method, wraps_coroutine_function
from zhero._api.tasks.signature import Signature
from zhero._system.errors import ParamsInvalid

Function = Callable[..., Any]


def forwards(function: Function) -> Function:
    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return inner


def forwards_through_helper(function: Function) -> Function:
    """Pass the function to a helper as its first argument, as retry, timer and thread decorators do."""

    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        return asyncio.run(asyncio.to_thread(function, *args, **kwargs))

    return inner


def injects_first(function: Function) -> Function:
    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        return function("given", *args, **kwargs)

    return inner


def injects_session(function: Function) -> Function:
    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        return function(*args, session="given", **kwargs)

    return inner


def sets_session(function: Function) -> Function:
    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        kwargs["session"] = "given"
        return function(*args, **kwargs)

    return inner


def defaults_session(function: Function) -> Function:
    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        kwargs.setdefault("session", "given")
        return function(*args, **kwargs)

    return inner


def takes_tenant(function: Function) -> Function:
    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        return kwargs.pop("tenant", "default"), *function(*args, **kwargs)

    return inner


def needs_tenant(function: Function) -> Function:
    @functools.wraps(function)
    def inner(*args: Any, tenant: str, **kwargs: Any) -> Any:
        return tenant, *function(*args, **kwargs)

    return inner


def needs_tenant_first(function: Function) -> Function:
    @functools.wraps(function)
    def inner(tenant: str, *args: Any, **kwargs: Any) -> Any:
        return tenant, *function(*args, **kwargs)

    return inner


def takes_one(function: Function) -> Function:
    @functools.wraps(function)
    def inner(number: int) -> Any:
        return function(number, session="given")

    return inner


def reads_first_argument(function: Function) -> Function:
    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        return args[0], *function(*args, **kwargs)

    return inner


def takes_positions_only(function: Function) -> Function:
    @functools.wraps(function)
    def inner(*args: Any) -> Any:
        return function(*args)

    return inner


class Counted:
    """A class-based decorator."""

    def __init__(self, function: Function) -> None:
        functools.update_wrapper(self, function)
        self.function = function

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.function("given", *args, **kwargs)


def session_first(session: str, number: int = 0) -> tuple[Any, ...]:
    return session, number


def session_last(number: int, session: str) -> tuple[Any, ...]:
    return number, session


@pytest.mark.parametrize(
    ("function", "args", "kwargs", "result"),
    [
        (forwards(session_last), (7, "mine"), {}, (7, "mine")),
        (forwards_through_helper(session_last), (7,), {"session": "mine"}, (7, "mine")),
        (injects_first(session_first), (7,), {}, ("given", 7)),
        (injects_first(session_first), (), {"number": 7}, ("given", 7)),
        (injects_first(forwards(session_first)), (7,), {}, ("given", 7)),
        (forwards(injects_first(session_first)), (7,), {}, ("given", 7)),
        (Counted(session_first), (7,), {}, ("given", 7)),
        (injects_session(session_last), (7,), {}, (7, "given")),
        (injects_session(session_last), (), {"number": 7}, (7, "given")),
        (sets_session(session_last), (7,), {}, (7, "given")),
        (defaults_session(session_last), (7,), {}, (7, "given")),
        (defaults_session(session_last), (7,), {"session": "mine"}, (7, "mine")),
        (takes_tenant(injects_session(session_last)), (7,), {"tenant": "ann"}, ("ann", 7, "given")),
        (takes_tenant(injects_session(session_last)), (7,), {}, ("default", 7, "given")),
        (needs_tenant(injects_session(session_last)), (7,), {"tenant": "ann"}, ("ann", 7, "given")),
        (needs_tenant_first(injects_session(session_last)), ("ann", 7), {}, ("ann", 7, "given")),
        (takes_one(session_last), (7,), {}, (7, "given")),
        (reads_first_argument(session_last), (7, "mine"), {}, (7, 7, "mine")),
        (takes_positions_only(session_last), (7, "mine"), {}, (7, "mine")),
        (functools.cache(session_last), (7, "mine"), {}, (7, "mine")),
        (functools.singledispatch(session_last), (7, "mine"), {}, (7, "mine")),
        (functools.partial(session_last, session="mine"), (7,), {}, (7, "mine")),
        (functools.partial(session_last, 7), (), {"session": "mine"}, (7, "mine")),
    ],
)
def test_decorated_function_receives_arguments_as_in_a_direct_call(
    function: Function, args: tuple[Any, ...], kwargs: dict[str, Any], result: tuple[Any, ...]
) -> None:
    assert function(*args, **kwargs) == result, "the expected result must match a direct call"
    signature = Signature(function)
    assert signature.make_caller(function, None)(signature.bind("it", args, kwargs)) == result


@pytest.mark.parametrize(
    ("function", "kwargs", "message"),
    [
        (forwards(session_last), {"number": 7}, "'session' is missing"),
        (forwards(session_last), {"number": 7, "sesion": "x"}, "did you mean 'session'"),
        (forwards_through_helper(session_last), {"session": "x"}, "'number' is missing"),
        (injects_first(session_first), {"session": "x"}, "unexpected argument 'session'"),
        (injects_session(session_last), {"number": 7, "session": "x"}, "unexpected argument 'session'"),
        (injects_session(session_last), {}, "'number' is missing"),
        (needs_tenant(session_last), {"number": 7, "session": "x"}, "'tenant' is missing"),
        (takes_one(session_last), {"number": 7, "session": "x"}, "unexpected argument 'session'"),
    ],
)
def test_arguments_that_a_direct_call_rejects_are_rejected(
    function: Function, kwargs: dict[str, Any], message: str
) -> None:
    with pytest.raises(TypeError):
        function(**kwargs)
    with pytest.raises(ParamsInvalid, match=f"task it: .*{message}"):
        Signature(function).check("it", kwargs)


def test_decorator_whose_source_code_is_unavailable_is_assumed_to_pass_arguments_unchanged() -> None:
    namespace: dict[str, Any] = {"functools": functools}
    exec(
        "def gives(function):\n"
        "    @functools.wraps(function)\n"
        "    def inner(*args, **kwargs):\n"
        "        return function('given', *args, **kwargs)\n"
        "    return inner\n",
        namespace,
    )
    with pytest.raises(ParamsInvalid, match="'session' is missing"):
        Signature(namespace["gives"](session_first)).check("it", {"number": 7})


async def coroutine_function(self: object) -> None: ...
def plain() -> None: ...


class Callable_:
    async def __call__(self) -> None: ...

    def method(self) -> None: ...

    def function(to: str) -> None: ...  # type: ignore[misc]


def test_coroutine_functions_are_detected() -> None:
    assert is_coroutine_function(coroutine_function)
    assert is_coroutine_function(functools.partial(coroutine_function, 1))
    assert is_coroutine_function(Callable_())
    assert not is_coroutine_function(plain)
    assert not is_coroutine_function(forwards(coroutine_function))
    assert wraps_coroutine_function(forwards(forwards(coroutine_function)))
    assert not wraps_coroutine_function(forwards(plain))


def test_unbound_methods_are_detected() -> None:
    assert is_method(Callable_.method)
    assert is_method(forwards(Callable_.method))
    assert not is_method(Callable_().method)
    assert not is_method(Callable_.function)
    assert not is_method(coroutine_function)
