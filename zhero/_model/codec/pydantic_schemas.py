"""Questions about a core schema of pydantic, in the format that `pydantic_core.core_schema` documents."""

from collections.abc import Callable, Iterator
from typing import Any

from .encodings import type_of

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
