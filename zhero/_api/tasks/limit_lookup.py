"""Finding the limit and the key that a caller of `set_limit` means.

That needs the definitions of the tasks. If the caller does not have them, the members do it, as for a pause's filter.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from enum import Enum
from inspect import Parameter
from types import NoneType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from zhero._model.codec.adapter import dump_part, load_part
from zhero._model.codec.annotations import AnnotationScope, adapter_for, expand_union, field_hints
from zhero._model.codec.equality import literal_form
from zhero._model.codec.type_forms import is_literal
from zhero._model.codec.values import decode, encode
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.overrides import NO_KEY
from zhero._model.views.redaction import safe_repr
from zhero._runtime.channel import channel_of
from zhero._runtime.history.records import LimitMatch, LimitQuery, Request
from zhero._runtime.history.transport import ask_members
from zhero._system.errors import ParamsInvalid

from .definition import TaskDefinition
from .filter_values import convert, describe_mismatch
from .limits import Limit
from .running_nodes import test_nodes
from .shell_values import guess_value, parse_as, refuses_strings
from .signature import Signature
from .template import HubBase, JobTemplate, TaskBase, definition_of, template_for

_LIMITS: WeakKeyDictionary[TaskDefinition, tuple[LimitSpec, ...]] = WeakKeyDictionary()
"""The limits of each task. Reading the annotations of all tasks in every call would be slow."""


def name_of(target: object) -> str:
    """Return the name of a limit or a task, or raise `ParamsInvalid`."""
    if isinstance(target, TaskBase):
        return template_for(target, None).task
    if isinstance(target, Limit) and not target.name:
        raise ParamsInvalid(f"{target} has no name: pass the task that has it, or its name from `zhero limits`")
    name = target.name if isinstance(target, Limit) else target
    if not isinstance(name, str) or not name:
        raise ParamsInvalid(f"{target!r} is not a limit: pass a zhero.Limit, a task, or the name of either")
    return name


async def look_up(hub: HubBase, target: object, key: Key | None) -> LimitMatch | None:
    """Return the limit that `target` means, or None if neither the caller nor a member that has replied has it."""
    name, channel = name_of(target), channel_of(hub)
    is_task = isinstance(target, TaskBase)
    template = template_for(target, None) if is_task else JobTemplate(name)
    if test_nodes:
        test_nodes[-1]._find_limit_in_application(template)  # pyright: ignore[reportPrivateUsage]
    if template.definition is not None:
        return _match_task(template.definition, key)
    if not is_task and (match := _match(name, _own_tasks(hub), key)) is not None:
        return match
    query = LimitQuery(name) if key is None else LimitQuery(name, encode(plain_value(key.value), "key"), key.text)
    replies, _ = await ask_members(channel.ask, Request(limit=query))
    matches = [reply.limit for _, reply in replies if reply.limit is not None]
    # Members can have different tasks, and during a deploy different code.
    return min(matches, key=lambda match: (match.name != name, bool(match.problem)), default=None)


def match_for_caller(query: LimitQuery, tasks: Mapping[str, TaskBase]) -> LimitMatch | None:
    """Answer the query of a caller without the tasks. Return None if this node does not have the limit either."""
    try:
        key = None if query.key == NO_KEY else Key(decode(query.key), query.text)
    except ParamsInvalid as error:
        return LimitMatch(query.name, problem=str(error))
    return _match(query.name, tasks, key)


def _own_tasks(hub: HubBase) -> dict[str, TaskBase]:
    found = {name: hub._find_task(name) for name in hub._task_names()}  # pyright: ignore[reportPrivateUsage]
    return {name: task for name, task in found.items() if task is not None}


def _limits_of(task: TaskDefinition) -> tuple[LimitSpec, ...]:
    if task not in _LIMITS:
        _LIMITS[task] = task.spec.limits
    return _LIMITS[task]


def _match(name: str, tasks: Mapping[str, TaskBase], key: Key | None) -> LimitMatch | None:
    # The name of a limit goes first, because the limit of a task with the same name can be written as `task()`.
    definitions = map(definition_of, tasks.values())
    if uses := [(task, limit) for task in definitions for limit in _limits_of(task) if limit.name == name]:
        return _with_key(name, uses, key)
    task_name, bracket, rest = name.partition("(")
    if name in tasks:
        return _match_task(definition_of(tasks[name]), key)
    if task_name not in tasks:
        return None
    task = definition_of(tasks[task_name])
    if task.name != task_name:  # an earlier name of a renamed task
        return _match(f"{task.name}{bracket}{rest}", tasks, key)
    return _with_key(name, [], key) if rest == ")" else None


def _match_task(task: TaskDefinition, key: Key | None) -> LimitMatch:
    own, limits = f"{task.name}()", _limits_of(task)
    if key is None:
        return LimitMatch(own, related=tuple(dict.fromkeys([own, *[limit.name for limit in limits]])))
    keyed = [limit for limit in limits if limit.by]
    if len(keyed) == 1:
        return _with_key(keyed[0].name, [(task, keyed[0])], key)
    if keyed:
        names = ", ".join(repr(limit.name) for limit in keyed)
        return LimitMatch(own, problem=f"task {task.name} has several per-key limits: pass one of {names}")
    example = "Annotated[int, zhero.Limit(running=1)]"
    return LimitMatch(
        own, problem=f"task {task.name} has no per-key limit: omit `key`, or annotate a parameter, as in {example}"
    )


def _with_key(name: str, uses: list[tuple[TaskDefinition, LimitSpec]], key: Key | None) -> LimitMatch:
    """Convert a key by the annotations of the tasks that share a limit."""
    if key is None:
        return LimitMatch(name, related=(name,))
    keyed = [(task, limit) for task, limit in uses if limit.by]
    is_sensitive = any({*limit.by.split(".")} & {*task.sensitive} for task, limit in keyed)
    encoded: list[bytes] = []
    problem = ""
    for task, limit in keyed:
        try:
            encoded.append(encode_key(task.signature, limit, key, is_sensitive=is_sensitive))
        except ParamsInvalid as error:
            problem = problem or str(error)
    if not encoded:
        return LimitMatch(
            name, problem=problem or f"limit {name} has no keys, because all its jobs share it: omit `key`"
        )
    # If one task takes an int and another a str, the text 7 fits both. The guess then decides.
    guess = encode_plain(key.value) if key.text is not None else NO_KEY
    return LimitMatch(name, guess if guess in encoded else encoded[0], related=(name,))


# --- limit keys -------------------------------------------------------------------------------------------------------
# The key in `set_limit(..., key=)`, converted by the annotation of the parameter that has the limit.

_Hint = tuple[Any, AnnotationScope]


class Key(NamedTuple):
    """A key as the caller has given it.

    Attributes:
        text: The unparsed form of a key from the command line or the dashboard. `value` is then only a guess.
    """

    value: Any
    text: str | None = None

    @classmethod
    def from_text(cls, text: str) -> Key:
        return cls(guess_value(text), text)


def encode_plain(value: object) -> bytes:
    """Encode a key without checking it. The engine converts it like the argument of a job."""
    try:
        return encode(literal_form(value), "key")
    except RecursionError:
        raise ParamsInvalid("key: the value is nested too deeply") from None


def encode_key(signature: Signature, limit: LimitSpec, key: Key, *, is_sensitive: bool) -> bytes:
    """Convert a key like the value of a filter, and encode it.

    Raises:
        ParamsInvalid: No argument that follows the annotation can be equal to `key`.
    """
    if key.value is None and limit.default == encode_plain(None):
        return limit.default
    hints = _hints_at(signature, limit.by) or [(Any, AnnotationScope(None))]
    for hint in hints:
        with suppress(ValueError, ParamsInvalid, RecursionError):
            return encode_plain(_dump(hint, key))
    expected = " or ".join(dict.fromkeys(name for hint in hints for name in _type_names(hint)))
    shown = "this key" if is_sensitive else safe_repr(key.value if key.text is None else key.text)
    advice = "; make one call for each key" if type(key.value) in (list, tuple, set) else ""
    advice = "; omit `key` to change the limit for all keys" if key.value is None else advice
    raise ParamsInvalid(
        f"limit {limit.name}: its keys are the values of {limit.by}, so expected {expected}, but got {shown}{advice}"
    )


def _hints_at(signature: Signature, path: str) -> list[_Hint]:
    """Return the annotations of the parameter or the field at a dotted path. A union of models can give several."""
    names = path.split(".")
    hints = [signature.adapter.dict_hint() if signature.takes_dict else signature.adapter.hints()[names.pop(0)]]
    for name in names:
        hints = [
            (fields[name], scope.for_module(kind.__module__))
            for hint, scope in hints
            for kind, parts in expand_union(hint, scope)
            if isinstance(kind, type) and name in (fields := field_hints(kind, parts))
        ]
    return hints


def _dump(hint: _Hint, key: Key) -> Any:
    """Convert a key to plain data, or raise `ValueError` if it does not fit the annotation."""
    value, text = key
    text = value if text is None and isinstance(value, str) and refuses_strings(*hint) else text
    value = convert(*hint, value if text is None else parse_as(*hint, text))
    takes_none = any(kind in (NoneType, Any, object, Parameter.empty) for kind, _ in expand_union(*hint))
    if describe_mismatch(*hint, value) or (value is None and not takes_none):
        raise ValueError("the key does not match the annotation")
    adapter = adapter_for(*hint)
    # The round trip validates the key, and completes a model that was given as a dict.
    return dump_part(adapter, load_part(adapter, dump_part(adapter, value, ""), ""), "")


def plain_value(value: object) -> object:
    """Return the value of an enum member, and any other value as it is."""
    return value.value if isinstance(value, Enum) else value


def _type_names(hint: _Hint) -> Collection[str]:
    names: list[str] = []
    for kind, parts in expand_union(*hint):
        if is_literal(kind):
            names += [repr(plain_value(part)) for part in parts]
        elif isinstance(kind, type) and issubclass(kind, Enum):
            names.append(f"{kind.__name__} ({', '.join(repr(member.value) for member in kind)})")
        else:
            names.append("None" if kind is NoneType else getattr(kind, "__name__", str(kind)))  # pyright: ignore[reportUnknownArgumentType]
    return names
