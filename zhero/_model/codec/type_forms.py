"""Recognition of the special forms of `typing` and `typing_extensions`, and substitution of type variables.

`typing_extensions` has its own version of a form whenever that of the running Python lacks a feature.
"""

import inspect
import sys
import typing
from annotationlib import Format, get_annotations
from collections.abc import Callable, Mapping
from typing import Any, TypeVar


def is_wrapper(origin: object) -> bool:
    """Return whether `origin` is a special form that adds information to the type in its first argument."""
    return _is_form(origin, "Annotated", "Required", "NotRequired", "ReadOnly", "Final")


def without_qualifiers(hint: Any) -> Any:
    """Remove `Required`, `NotRequired`, `ReadOnly` and `Final`, which pydantic accepts only in a class body."""
    origin, parts = typing.get_origin(hint), typing.get_args(hint)
    if not (is_wrapper(origin) and parts):
        return hint
    inner = without_qualifiers(parts[0])
    if not _is_form(origin, "Annotated"):
        return inner
    return hint if inner is parts[0] else typing.Annotated[(inner, *parts[1:])]


def is_literal(origin: object) -> bool:
    """Return whether `origin` is `Literal`."""
    return _is_form(origin, "Literal")


def is_optional_key(hint: Any) -> bool:
    """Return whether a field of a `TypedDict` is `NotRequired`. The class overlooks this in a string."""
    origin = typing.get_origin(hint)
    return _is_form(origin, "NotRequired") or (is_wrapper(origin) and is_optional_key(typing.get_args(hint)[0]))


def is_typed_dict(origin: object) -> bool:
    """Return whether `origin` is a class that was defined with `TypedDict`."""
    return any(module.is_typeddict(origin) for module in _typing_modules())


def _is_form(origin: object, *names: str) -> bool:
    return origin is not None and any(
        module.__dict__.get(name) is origin for module in _typing_modules() for name in names
    )


def _typing_modules() -> tuple[Any, ...]:
    extensions = sys.modules.get("typing_extensions")
    return (typing, extensions) if hasattr(extensions, "is_typeddict") else (typing,)


def bind_variables(origin: Any, parts: tuple[Any, ...]) -> dict[Any, Any]:
    """Map the type variables of a generic class or alias to the arguments in `origin[parts]`."""
    variables = getattr(origin, "__parameters__", ()) if parts else ()
    is_simple = all(isinstance(variable, TypeVar) for variable in variables)
    return dict(zip(variables, parts, strict=False)) if is_simple else {}


def variables_of_field(origin: Any, parts: tuple[Any, ...], name: str) -> dict[Any, Any]:
    """Return the types for which the variables in a field of `origin[parts]` stand. A base may declare the field."""
    bound = bind_variables(origin, parts)
    if _declares(origin, name) and not is_typed_dict(origin):  # A `TypedDict` copies the annotations of its bases.
        return bound
    for base in origin.__dict__.get("__orig_bases__", origin.__bases__):
        base_origin = typing.get_origin(base) or base
        if any(_declares(ancestor, name) for ancestor in getattr(base_origin, "__mro__", ())):
            return variables_of_field(base_origin, typing.get_args(substitute(base, bound)), name)
    return bound


def _declares(origin: type[Any], name: str) -> bool:
    return name in own_annotations(origin)


def own_annotations(origin: type[Any]) -> dict[str, Any]:
    """Return the annotations in the body of a class, even if they use names that are undefined at runtime."""
    return get_annotations(origin, format=Format.FORWARDREF)


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of an application's callable. Its annotations are strings if one cannot be evaluated now."""
    try:
        return inspect.signature(function, follow_wrapped=follow_wrapped)
    except Exception:  # A name may be defined later, or only for type checkers. Any other error is raised again.
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.STRING)


def substitute(hint: Any, bound: Mapping[Any, Any]) -> Any:
    """Replace the type variables in an annotation."""
    if isinstance(hint, TypeVar):
        return bound.get(hint, hint)
    # The variables of a bare generic class are its own. For pydantic, however, `Page[T]` is the class `Page` itself.
    is_open = typing.get_origin(hint) is not None or hasattr(hint, "__pydantic_generic_metadata__")
    variables = getattr(hint, "__parameters__", ()) if is_open else ()
    if not any(variable in bound for variable in variables):
        return hint
    return hint[tuple(bound.get(variable, variable) for variable in variables)]
