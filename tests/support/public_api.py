"""A description of the public names and signatures of a package, and the comparison of two such descriptions.

As a program, this file prints the description of the modules that are its arguments. It imports nothing from the tests,
so that it can run with any release of zhero.
"""

from __future__ import annotations

import ast
import importlib
import importlib.util
import inspect
import json
import sys
import textwrap
import typing
from collections.abc import Iterator
from contextlib import suppress
from inspect import Parameter
from types import ModuleType
from typing import Any, TypedDict

Signature = list[tuple[str, str, bool]]
"""The name and the kind of each parameter, and whether it is required."""


class Entry(TypedDict):
    """One public name.

    Attributes:
        kind: "class", "function", "async function" or "attribute". A property is an attribute.
        signatures: That of the implementation, and those of its overloads.
        bases: The base classes that are built in or exported, by which a program can catch or recognize an instance.
    """

    kind: str
    signatures: list[Signature]
    bases: list[str]


Api = dict[str, Entry]

_PROTOCOL_NAMES = "aenter aexit aiter anext await bool call contains enter exit getitem iter len next"
_PROTOCOLS = {f"__{name}__" for name in _PROTOCOL_NAMES.split()}
_POSITIONAL = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")
_BY_NAME = ("POSITIONAL_OR_KEYWORD", "KEYWORD_ONLY")


def describe(module: ModuleType) -> Api:
    """Describe the names in `__all__`, and the members of the classes among them."""
    api: Api = {}
    exports = {name: getattr(module, name) for name in module.__all__}
    package = module.__name__.partition(".")[0]
    for name, value in exports.items():
        path = f"{module.__name__}.{name}"
        if not inspect.isclass(value):
            api[path] = _describe_value(value)
            continue
        bases = [
            base.__name__ for base in value.__mro__[1:] if base.__module__ == "builtins" or base.__name__ in exports
        ]
        api[path] = Entry(kind="class", signatures=[], bases=bases)
        api[f"{path}()"] = Entry(kind="function", signatures=_signatures(value, value.__init__), bases=[])
        for base in reversed(value.__mro__):
            if base.__module__.partition(".")[0] != package:
                continue
            for member in (*_instance_attributes(base), *vars(base)):
                if not member.startswith("_") or member in _PROTOCOLS:
                    api[f"{path}.{member}"] = _describe_value(getattr(value, member, None))
    return api


def _describe_value(value: Any) -> Entry:
    if not (inspect.isfunction(value) or inspect.ismethod(value)):
        return Entry(kind="attribute", signatures=[], bases=[])
    kind = "async function" if inspect.iscoroutinefunction(value) else "function"
    return Entry(kind=kind, signatures=_signatures(value, value), bases=[])


def _signatures(value: Any, function: Any) -> list[Signature]:
    overloads = typing.get_overloads(function) if inspect.isfunction(function) else []
    signatures: list[Signature] = []
    for item in (value, *overloads):
        try:
            parameters = inspect.signature(item).parameters.values()
        except ValueError:  # the constructor of a built-in class, such as `Exception`
            parameters = inspect.signature(lambda *args: None).parameters.values()
        signatures.append([(it.name, it.kind.name, _is_required(it)) for it in parameters if it.name != "self"])
    return signatures


def _is_required(parameter: Parameter) -> bool:
    return parameter.default is Parameter.empty and not parameter.kind.name.startswith("VAR_")


def _instance_attributes(cls: type) -> Iterator[str]:
    yield from inspect.get_annotations(cls)
    with suppress(KeyError, OSError, TypeError):  # The constructor is inherited or generated.
        for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(vars(cls)["__init__"])))):
            if (
                isinstance(node, ast.Attribute)
                and isinstance(node.ctx, ast.Store)
                and ast.unparse(node.value) == "self"
            ):
                yield node.attr


def find_breaks(old: Api, new: Api) -> dict[str, str]:
    """Return, by name, why a program that uses `old` can fail with `new`."""
    return {name: problem for name, entry in old.items() if (problem := _entry_problem(entry, new.get(name)))}


def _entry_problem(old: Entry, new: Entry | None) -> str:
    if new is None:
        return "was removed"
    if old["kind"] != new["kind"]:
        return f"has changed from {old['kind']} to {new['kind']}"
    if lost := [base for base in old["bases"] if base not in new["bases"]]:
        return f"is no longer a {lost[0]}"
    for signature in old["signatures"]:
        problems = [next(_signature_problems(signature, candidate), "") for candidate in new["signatures"]]
        if all(problems):
            return problems[0]
    return ""


def _signature_problems(old: Signature, new: Signature) -> Iterator[str]:
    kinds = {kind for _, kind, _ in new}
    positional = [name for name, kind, _ in new if kind in _POSITIONAL]
    by_name = [name for name, kind, _ in new if kind in _BY_NAME]
    always_given: set[str] = set()
    for index, (name, kind, is_required) in enumerate(old):
        if kind.startswith("VAR_") and kind not in kinds:
            yield f"no longer takes any number of `{name}`"
        if kind in _BY_NAME and name not in by_name and (name in positional or "VAR_KEYWORD" not in kinds):
            yield f"no longer takes `{name}` by name"
        if kind in _POSITIONAL:
            receiver = positional[index] if index < len(positional) else None
            if receiver is None and (name in by_name or "VAR_POSITIONAL" not in kinds):
                yield f"no longer takes `{name}` by position"
            elif receiver is not None and kind == "POSITIONAL_ONLY":
                name = receiver
            elif receiver not in (None, name):
                yield f"takes `{receiver}` at the position of `{name}`"
        if is_required:
            always_given.add(name)
    yield from (f"now requires `{name}`" for name, _, is_required in new if is_required and name not in always_given)


def main(names: list[str]) -> None:
    from django.conf import settings

    settings.configure()
    api: Api = {}
    for name in filter(importlib.util.find_spec, names):
        api |= describe(importlib.import_module(name))
    json.dump({"file": sys.modules["zhero"].__file__, "api": api}, sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1:])
