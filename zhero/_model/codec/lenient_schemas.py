"""A variant of a pydantic schema for saved values, whose result does not depend on the clock.

Types, required fields and constant constraints are checked as usual. The application's validators run too, because they
may parse a value or set private attributes. However, they can neither reject a value nor replace a saved time.
"""

import sys
from collections.abc import Callable, Iterator
from datetime import date
from functools import partial
from typing import Any

from .adapter import ignoring_rejection
from .encodings import type_of
from .models import has_all_fields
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


# --- pydantic schemas -------------------------------------------------------------------------------------------------
# Questions about a core schema of pydantic, in the format that `pydantic_core.core_schema` documents.

Schema = dict[str, Any]

_WRAPPERS = ("function-before", "function-after", "function-wrap", "nullable")
_LOSSLESS_TYPES = {
    *("none", "bool", "int", "float", "str", "bytes", "decimal", "uuid", "literal", "enum"),
    *("date", "time", "datetime", "timedelta", "list", "dict", "nullable", "default"),
    *("model", "model-fields", "model-field", "definitions", "definition-ref"),
}
_LOSSY_KEYS = (
    *("serialization", "serialization_exclude", "serialization_exclude_if", "validation_alias"),
    *("post_init", "custom_init"),  # A model with private attributes has the first.
)


def map_schema(schema: Schema, change: Callable[[Schema], Schema]) -> Schema:
    """Return a copy of a schema in which `change` has replaced each node, beginning with the innermost."""

    def visit(part: Any) -> Any:
        if type_of(part) in (list, tuple):
            return part.__class__(map(visit, part))
        if type_of(part) is not dict:
            return part
        if isinstance(part.get("type"), str):
            return map_schema(part, change)
        return {key: visit(item) for key, item in part.items()}

    return change({key: visit(part) if _holds_schemas(key) else part for key, part in schema.items()})


def _holds_schemas(key: str) -> bool:
    return key.endswith("schema") or key in ("fields", "choices", "steps", "definitions")


def _is_lossless(node: Schema) -> bool:
    kind = node["type"]
    # Values without an annotation are loaded as plain data, whatever they were.
    has_any = (kind == "list" and "items_schema" not in node) or (kind == "dict" and "values_schema" not in node)
    has_extras = kind == "model" and node.get("config", {}).get("extra_fields_behavior") == "allow"
    return kind in _LOSSLESS_TYPES and not (has_any or has_extras or any(map(node.get, _LOSSY_KEYS)))


class SchemaIndex:
    """The nodes of a schema, with its references resolved on demand."""

    def __init__(self, schema: Schema) -> None:
        self._root = schema
        self._nodes: list[Schema] = []
        map_schema(schema, self._add)
        self._by_reference = {node["ref"]: node for node in self._nodes if "ref" in node}

    def _add(self, node: Schema) -> Schema:
        self._nodes.append(node)
        return node

    def models(self) -> list[type[Any]]:
        """Return the classes of all models and dataclasses."""
        return [node["cls"] for node in self._nodes if node["type"] in ("model", "dataclass")]

    def is_lossless(self) -> bool:
        """Return whether a dump and a load keep every value whose models have exactly their annotated classes."""
        return all(map(_is_lossless, self._nodes))

    def rivals(self) -> dict[type[Any], set[type[Any]]]:
        """Map each class in a union without a discriminator to the other classes in that union, including `dict`."""
        rivals: dict[type[Any], set[type[Any]]] = {}
        for node in self._nodes:
            classes = set(self._classes(node, set()) if node["type"] == "union" else ())
            if len(classes) > 1:
                for each in classes:
                    rivals.setdefault(each, set()).update(classes - {each})
        return rivals

    def _classes(self, node: Any, seen: set[str]) -> Iterator[type[Any]]:
        """Yield the outermost classes that a node builds from dicts."""
        kind = node["type"]
        if kind in ("model", "dataclass"):
            yield node["cls"]
        elif kind in ("dict", "typed-dict"):
            yield dict
            yield from self._classes(node.get("values_schema", {"type": "any"}), seen)
        elif kind == "list" and "items_schema" in node:
            yield from self._classes(node["items_schema"], seen)
        elif kind in _WRAPPERS:
            yield from self._classes(node["schema"], seen)
        elif kind == "definition-ref" and node["schema_ref"] not in seen:
            yield from self._classes(self._by_reference[node["schema_ref"]], seen | {node["schema_ref"]})
        elif kind == "union":
            for choice in node["choices"]:
                yield from self._classes(choice[0] if type_of(choice) is tuple else choice, seen)

    def required_instances(self, *, is_filled: bool) -> Iterator[type[Any]]:
        """Yield the arbitrary types that every value contains, and that no validator builds from other data.

        Args:
            is_filled: Whether to assume that the value as a whole is neither None nor an empty list.
        """
        root: Schema = self._root
        while is_filled and root["type"] in ("definitions", "nullable", "list"):
            root = root.get("schema") or root.get("items_schema") or {"type": "any"}
        pending, seen = [root], set[str]()
        while pending:
            node = pending.pop()
            kind = node["type"]
            if kind == "is-instance":
                yield node["cls"]
            elif kind == "definition-ref" and node["schema_ref"] not in seen:
                seen.add(node["schema_ref"])
                pending.append(self._by_reference[node["schema_ref"]])
            elif kind == "model-fields":
                pending.extend(node["fields"].values())
            elif kind in ("definitions", "model", "model-field", "function-after") and not node.get("custom_init"):
                pending.append(node["schema"])
