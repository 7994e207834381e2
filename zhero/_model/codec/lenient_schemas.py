"""A variant of a pydantic schema for saved values, whose result does not depend on the clock.

Types, required fields and constant constraints are checked as usual. The application's validators run too, because they
may parse a value or set private attributes. However, they can neither reject a value nor replace a saved time.
"""

import sys
from collections.abc import Callable
from datetime import date
from functools import partial
from typing import Any

from .adapter import ignoring_rejection
from .encodings import type_of
from .models import has_all_fields
from .pydantic_schemas import Schema, map_schema
from .traversal import contains_time, is_model, parts_of

_MODEL_STATE = ("__pydantic_fields_set__", "__pydantic_extra__", "__pydantic_private__")


def lenient_validator(schema: Schema) -> Any:
    """Return a `SchemaValidator` for values that `schema` has accepted at an earlier time."""
    return sys.modules["pydantic_core"].SchemaValidator(map_schema(schema, _relax))


def _relax(node: Schema) -> Schema:
    kind = node["type"]
    if kind in ("date", "datetime"):
        # A bound may come from the clock too, as in `Field(ge=date.today())`.
        return _without(node, "now_op", "gt", "ge", "lt", "le")
    if kind in ("model", "dataclass"):
        return _relax_class(node)
    if kind in _CALLERS and not _implements_type(function := node["function"]["function"]):
        return {**node, "function": {**node["function"], "function": partial(_CALLERS[kind], function)}}
    return node


def _without(node: Schema, *keys: str) -> Schema:
    return {key: part for key, part in node.items() if key not in keys}


def _implements_type(function: Any) -> bool:
    """Return whether a validator belongs to a type, such as a URL, so that its input cannot replace its result."""
    function = getattr(function, "func", function)
    package = (getattr(function, "__module__", None) or "").partition(".")[0]
    owner = getattr(function, "__self__", None)
    is_custom_type = hasattr(owner, "__get_pydantic_core_schema__") and not hasattr(owner, "__pydantic_validator__")
    return is_custom_type or isinstance(function, type) or package in ("pydantic", "pydantic_core")


# --- validators ---------------------------------------------------------------------------------------------------


def _call_before(function: Callable[..., Any], value: Any, *info: Any) -> Any:
    with ignoring_rejection():
        result = function(value.copy() if type_of(value) in (dict, list) else value, *info)
        return _keep_saved(value, result) if isinstance(value, date) else result
    return value


def _call_after(function: Callable[..., Any], value: Any, *info: Any) -> Any:
    result, has_time = value, contains_time(value)
    fields = parts_of(value) if has_time and is_model(value) else {}
    saved_names = fields.keys() & getattr(value, "model_fields_set", fields)
    with ignoring_rejection():
        result = function(value, *info)
    for name in saved_names:
        object.__setattr__(value, name, _keep_saved(fields[name], getattr(value, name)))
    return _keep_saved(value, result) if has_time else result


def _call_wrap(function: Callable[..., Any], value: Any, handler: Callable[..., Any], *info: Any) -> Any:
    handled: list[Any] = []

    def handle(*arguments: Any) -> Any:
        handled.append(handler(*arguments))
        return handled[-1]

    with ignoring_rejection():
        result = function(value, handle, *info)
        return _keep_saved(value, result) if isinstance(value, date) else result
    return handled[-1] if handled else handler(value)


def _call_plain(function: Callable[..., Any], value: Any, *info: Any) -> Any:
    # Nothing else checks the type of this value.
    return _call_before(function, value, *info) if isinstance(value, date) else function(value, *info)


def _keep_saved(saved: Any, result: Any) -> Any:
    """Return the saved value in place of a validator's result, unless the validator has converted its type."""
    return saved if saved is None or result is None or type_of(result) is type_of(saved) else result


_CALLERS: dict[str, Callable[..., Any]] = {
    "function-before": _call_before,
    "function-after": _call_after,
    "function-wrap": _call_wrap,
    "function-plain": _call_plain,
}


# --- classes ------------------------------------------------------------------------------------------------------


class _Fields:
    """A stand-in for a model. Given the real class, pydantic would use that class's validator and ignore the schema."""

    __slots__ = ("__dict__", *_MODEL_STATE)


def _relax_class(node: Schema) -> Schema:
    schemas = sys.modules["pydantic_core"].core_schema
    stand_in = {**_without(node, "ref", "post_init", "custom_init", "generic_origin", "slots"), "cls": _Fields}
    built = schemas.no_info_after_validator_function(partial(_build, node), stand_in)
    choices = [schemas.is_instance_schema(node["cls"]), built]
    relaxed: Schema = schemas.union_schema(choices, mode="left_to_right", ref=node.get("ref"))
    return relaxed


def _build(node: Schema, fields: _Fields) -> Any:
    model = object.__new__(node["cls"])
    state = {name: getattr(fields, name) for name in _MODEL_STATE if hasattr(fields, name)}
    for name, value in ({"__dict__": vars(fields), **state} if node["type"] == "model" else vars(fields)).items():
        object.__setattr__(model, name, value)
    if node.get("post_init"):
        _call_after(_post_init, model)
    if not has_all_fields(model):
        raise ValueError("`__post_init__` has not set all fields")
    return model


def _post_init(model: Any) -> None:
    if hasattr(model, "model_post_init"):
        model.model_post_init(None)
    else:
        model.__post_init__()
