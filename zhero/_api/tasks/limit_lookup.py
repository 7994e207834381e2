"""Finding the limit and the key that a caller of `set_limit` means.

That needs the definitions of the tasks. If the caller does not have them, the members do it, as for a pause's filter.
"""

from collections.abc import Mapping
from weakref import WeakKeyDictionary

from zhero._model.codec.values import decode, encode
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.overrides import NO_KEY
from zhero._runtime.channel import channel_of
from zhero._runtime.history.records import LimitMatch, LimitQuery, Request
from zhero._runtime.history.transport import ask_members
from zhero._system.errors import ParamsInvalid

from .definition import TaskDefinition
from .limit_keys import Key, encode_key, encode_plain, plain_value
from .limits import Limit
from .running_nodes import test_nodes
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
