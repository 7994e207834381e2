"""Render the signatures in `docs/reference/api.md`. `reference_tables.py` writes them to the page."""

from __future__ import annotations

import dataclasses
import importlib
import inspect
import re
import textwrap
from annotationlib import Format
from collections.abc import Callable, Iterator
from typing import Any, get_overloads

import zhero
from tests.support.docstrings import definition_of, exports_of
from zhero._api.tasks.job_options import JOB_OPTION_NAMES
from zhero._api.tasks.task import OPTIONS
from zhero._runtime.settings.settings import SETTINGS

PUBLIC_MODULES = (
    "zhero",
    "zhero.testing",
    "zhero.web",
    "zhero.celery",
    "zhero.django",
    "zhero.fastapi",
    "zhero.flask",
    "zhero.sqlalchemy",
    "zhero.sentry",
    "zhero.opentelemetry",
)
EXCEPTIONS, EVENTS, VIEWS = "Exceptions", "Events", "Views"
# A public name belongs to the first section that lists a prefix of the module in which the name is defined.
SECTIONS = {
    "Tasks and jobs": ("_api.tasks", "_runtime.executor", "_system.units", "_api.hosting.child_process"),
    "Durable steps, messages and streams": ("_api.steps", "_api.streams"),
    "Nodes and clients": ("_api.node", "_api.client", "_api.hub", "_api.hosting"),
    "Testing": ("_api.replay_check", "testing"),
    EXCEPTIONS: ("_system.errors",),
    EVENTS: ("_model.views.events",),
    VIEWS: ("_model", "_api.queries", "_runtime.history"),
    "Dashboard and integrations": ("",),
}
INTRODUCTIONS = {
    EXCEPTIONS: "See [Errors](errors.md), and [Retries](../guides/retries.md) for the signals.",
    EVENTS: "See [Events](events.md).",
    VIEWS: "Queries return these objects. Most have `to_dict()`.",
}
KEYWORD_GROUPS = {"task_options": OPTIONS.names, "job_options": JOB_OPTION_NAMES, "settings": SETTINGS}
"""The keywords that other pages list. A signature that has most of a group shows it as `**name`."""
UNPACKED_GROUPS = {"JobKeywords": "job_options", "NodeKeywords": "settings"}
CREATED_BY_ZHERO = {
    "Context",
    "Draft",
    "EnqueueContext",
    "FlowStep",
    "Job",
    "Plan",
    "BatchTask",
    "Task",
    "Hub",
    "Backend",
    "CeleryNode",
    "ImmediateBackend",
    "JobFilter",
    "Part",
    "ReplayFailure",
    "Request",
    "StepFailure",
}
"""The classes whose constructors an application does not call."""
INTERNAL_NAMES = {"self", "describe_framework", "load", "unsupported"}
"""The parameters and attributes that an application does not use."""
CALLED_BY_FRAMEWORKS = {"Backend", "CeleryNode", "JobFilter"}
"""The classes whose own methods an application does not call."""


def first_sentence(docstring: str | None) -> str:
    assert docstring
    return re.split(r"(?<=\.) (?=[A-Z`])", " ".join(docstring.partition("\n\n")[0].split()))[0]


def format_parameter(parameter: inspect.Parameter) -> str:
    if unpacked := re.fullmatch(r"Unpack\[(\w+)\]", str(parameter.annotation)):
        return f"**{UNPACKED_GROUPS[unpacked[1]]}"
    default = parameter.default
    if default is parameter.empty:
        return str(parameter.replace(annotation=parameter.empty))
    is_literal = default is None or default == () or type(default) in (bool, int, float, str)
    return f"{parameter.name}={repr(default).replace("'", '"') if is_literal else '...'}"


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of the longest overload, if the implementation takes only `*args` and `**kwargs`."""
    signature = inspect.signature(function, annotation_format=Format.STRING)
    kinds = [item.kind for item in signature.parameters.values() if item.name != "self"]
    if kinds != [inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD]:
        return signature
    overloads = (inspect.signature(item, annotation_format=Format.STRING) for item in get_overloads(function))
    return max(overloads, key=lambda overload: len(overload.parameters), default=signature)


def format_signature(function: Callable[..., Any]) -> str:
    """Return the parameters without annotations, and the return type if it is a class of zhero."""
    signature = signature_of(function)
    parameters = [
        item for item in signature.parameters.values() if item.name not in INTERNAL_NAMES and item.name[0] != "_"
    ]
    keywords = {item.name for item in parameters if item.kind is item.KEYWORD_ONLY}
    groups = {name: group for name, group in KEYWORD_GROUPS.items() if len(keywords & {*group}) > len(group) / 2}
    grouped = {name for group in groups.values() for name in group} & keywords
    parts: list[str] = []
    for parameter in parameters:
        if parameter.name in grouped or (groups and parameter.kind is parameter.VAR_KEYWORD):
            continue
        if parameter.kind is parameter.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        parts.append(format_parameter(parameter))
    parts += [f"**{name}" for name in groups]
    returned = re.sub(r"(?<!list)\[[^][]*\]", "", str(signature.return_annotation)).replace(" | None", "")
    names_a_class = {*re.findall(r"\w+", returned)} & {*zhero.__all__}
    return f"({', '.join(parts)})" + (f" -> {returned}" if names_a_class else "")


def format_call(name: str, function: Callable[..., Any], has_twin: bool) -> str:
    """Return a call's signature, with `{_sync}` if it has a blocking twin, or else with `async` if it needs one."""
    is_async = inspect.iscoroutinefunction(function) or "Async" in str(signature_of(function).return_annotation)
    label = f"{name}{{_sync}}" if has_twin else f"async {name}" if is_async else name
    return f"`{label}{format_signature(function)}`"


def is_twin(owner: object, name: str) -> bool:
    """Return whether a name is the blocking form of another, with the same parameters."""
    original = getattr(owner, name.removesuffix("_sync"), None) if name.endswith("_sync") else None
    if original is None:
        return False
    first, second = (format_signature(item).partition(" -> ")[0] for item in (original, getattr(owner, name)))
    return second in (first, "(holder, *args, **kwargs)")  # The latter is a generated twin.


def twin_of(owner: object, name: str) -> bool:
    return hasattr(owner, f"{name}_sync") and is_twin(owner, f"{name}_sync")


def attribute_names(cls: type) -> list[str]:
    """Return the public fields and properties that a class declares. Those of a task are in the table of options."""
    fields = [field.name for field in dataclasses.fields(cls)] if dataclasses.is_dataclass(cls) else []
    declared = [*inspect.get_annotations(cls, format=Format.STRING)] if not issubclass(cls, zhero.Task) else []
    section = re.split(r"\n\n(?=\S)", (inspect.getdoc(cls) or "").partition("Attributes:")[2])[0]
    described = re.findall(r"^ {4}(\w+): ", section, re.MULTILINE)
    properties = [name for name, member in vars(cls).items() if isinstance(member, property)]
    names = dict.fromkeys([*fields, *described, *declared, *properties])
    return [name for name in names if not name.startswith("_") and name not in INTERNAL_NAMES]


def format_attributes(cls: type) -> str:
    return ", ".join(f"`{name}`" for name in attribute_names(cls))


def methods_of(cls: type) -> Iterator[str]:
    """Yield a line for each public method, except those that only override a hook of `Middleware`."""
    if cls.__name__ in CALLED_BY_FRAMEWORKS or zhero.Middleware in cls.__mro__[1:]:
        return
    for name, member in vars(cls).items():
        if inspect.isfunction(member) and not name.startswith("_") and name != "to_dict" and not is_twin(cls, name):
            yield f"  - {format_call(name, member, twin_of(cls, name))}: {first_sentence(inspect.getdoc(member))}"


def format_constructor(cls: type) -> str:
    if not dataclasses.is_dataclass(cls):
        return format_signature(cls.__init__)
    # The `__init__` of a lazy dataclass has no signature until its first call.
    fields = [(field.name, Any, dataclasses.field(default=field.default)) for field in dataclasses.fields(cls)]
    return format_signature(dataclasses.make_dataclass(cls.__name__, fields).__init__)


def describe(module: str, name: str, docstring: str) -> Iterator[str]:
    owner = importlib.import_module(module)
    value, path, summary = getattr(owner, name), f"{module}.{name}", first_sentence(docstring)
    if inspect.isclass(value):
        is_created = name in CREATED_BY_ZHERO
        has_constructor = not is_created and inspect.isfunction(value.__init__)
        repeats_constructor = has_constructor and dataclasses.is_dataclass(value)
        attributes = "" if repeats_constructor else format_attributes(value)
        signature = format_constructor(value) if has_constructor else ""
        yield f"- **`{path}{signature}`**: {summary}" + (f" Attributes: {attributes}." if attributes else "")
        yield from methods_of(value)
    elif inspect.isfunction(value):
        if not is_twin(owner, name):
            yield f"- **{format_call(path, value, twin_of(owner, name))}**: {summary}"
    elif type(value).__module__.startswith("zhero."):  # A decorator is a callable object.
        yield f"- **`@{path}{format_signature(type(value).__call__).partition(' -> ')[0]}`**: {summary}"
    else:
        yield f"- **`{path}`**: {summary}"


def public_names() -> str:
    lines: dict[str, list[str]] = {heading: [] for heading in SECTIONS}
    for module in PUBLIC_MODULES:
        # `task` and `Task` come first, because every application needs them.
        for name in sorted(
            {*exports_of(module)} - {"__version__"}, key=lambda name: (name != "task", name != "Task", name)
        ):
            origin, docstring = definition_of(module, name)
            assert docstring, f"{module}.{name} has no docstring"
            heading = next(key for key in SECTIONS if origin.removeprefix("zhero.").startswith(SECTIONS[key]))
            if heading in (EXCEPTIONS, EVENTS):
                lines[heading].append(f"`{name}`")
            elif heading == VIEWS:
                lines[heading].append(f"- **`{name}`**: {format_view(getattr(zhero, name))}")
            else:
                lines[heading] += describe(module, name, docstring)
    parts: list[str] = []
    for heading, entries in lines.items():
        body = textwrap.fill(", ".join(entries), 120) if heading in (EXCEPTIONS, EVENTS) else "\n".join(entries)
        parts += filter(None, [f"## {heading}", INTRODUCTIONS.get(heading), body])
    return "\n\n".join(parts)


def format_view(cls: type) -> str:
    """Return the container that a view extends, its attributes and its methods."""
    bases = [f"extends `{base.__name__}`" for base in cls.__bases__ if base.__name__ not in ("object", "Generic")]
    methods = [
        f"`{name}{format_signature(member)}`"
        for name, member in vars(cls).items()
        if inspect.isfunction(member) and not name.startswith("_") and name != "to_dict"
    ]
    return "; ".join(filter(None, [*bases, format_attributes(cls), *methods]))


def docstrings() -> str:
    """Return the directives that mkdocstrings replaces by the full docstrings when it builds the site."""
    # The directive for a whole submodule would also show the constants that are not in its `__all__`.
    names = [f"{module}.{name}" for module in PUBLIC_MODULES if module != "zhero" for name in exports_of(module)]
    return "\n".join(f"::: {name}" for name in ("zhero", *names))
