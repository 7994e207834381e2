"""The operations that select jobs by their arguments: pauses, and searches of the history.

A filter is converted by the task's signature. If the caller does not have the task, a member that has it does this.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ..channel import Channel, channel_of
from ..codec.values import decode_dict, encode
from ..core.rules.search import Selection
from ..core.schema.queues import QUEUE_PAUSE_PREFIX
from ..core.schema.requests import ActionResult, PauseJobs
from ..diagnostics.logger import LOG
from ..errors import ParamsInvalid
from ..history import queries as history_queries
from ..history.arguments import equal_fields
from ..history.records import Request, Search
from ..history.transport import ask_members
from ..history.views import HistoryPage
from ..queries.filters import change_task
from . import parsers
from .filter_values import describe_naive_times
from .task import Task
from .template import HubBase, JobTemplate, definition_of, template_for


def convert_for_caller(given: Selection, tasks: Mapping[str, Task]) -> Selection | None:
    """Convert the filter of a caller without the task. Return None if this node does not have the task either."""
    if given.task not in tasks:
        return None
    try:
        return definition_of(tasks[given.task]).select(decode_dict(given.where) or {}, "a filter")
    except ParamsInvalid as error:
        return replace(given, problem=str(error))


async def _convert(channel: Channel, template: JobTemplate, where: Mapping[str, Any], shown: str) -> Selection:
    if template.definition is not None:
        return template.definition.select(where, shown)
    given = Selection(template.task, encode({**where}, "params"))
    replies = (await ask_members(channel.ask, Request(selection=given)))[0] if where else []
    return next((reply.selection for _, reply in replies if reply.selection is not None), given)


def pause_target(name: str | Task | None, where: object, queue: str | None) -> str | Task:
    """Return the task to pause or resume, or the name under which the engine pauses `queue`."""
    if where and not isinstance(where, Mapping):
        raise ParamsInvalid(f"where={where!r}: pass a dict from argument names to values, such as {{'customer': 7}}")
    if name is not None and queue is None:
        return name
    if name is not None or where or queue is None:
        raise ParamsInvalid("pass either a task, with or without `where`, or `queue`")
    try:
        return QUEUE_PAUSE_PREFIX + parsers.queue(queue)
    except ValueError as error:
        raise ParamsInvalid(f"queue={queue!r}: {error}") from None


async def set_pause(
    hub: HubBase,
    task: str | Task,
    where: Mapping[str, Any],
    texts: dict[str, str] | None = None,
    *,
    for_ms: int = 0,
    is_resume: bool = False,
) -> ActionResult:
    """Pause or resume the jobs of a task that have the argument values `where`.

    Args:
        texts: The unparsed form of the values that came from the command line.
        for_ms: The length of the pause, or 0 for no end.
    """
    channel, template = channel_of(hub), template_for(task, hub)
    call = PauseJobs(template.task, for_ms=for_ms, is_lifted=is_resume, typed=texts or None)
    selection = await _convert(channel, template, where, "" if is_resume else "a pause")
    if selection.problem and not (is_resume or texts):  # The node parses the texts, and then makes this check.
        raise ParamsInvalid(selection.problem)
    result = await change_task(channel, replace(call, where=selection.where, defaults=selection.defaults))
    if not is_resume and (problem := describe_naive_times(where)):
        LOG.warning("! pause matches only times without a zone task=%s: %s", template.task, problem)
    return result


async def search_history(
    hub: HubBase, task: str | Task | None, params: Mapping[str, Any], search: Search, parent: str | None
) -> HistoryPage:
    """Return the finished jobs that match `search` and have the argument values `params`."""
    channel, selection = channel_of(hub), Selection(search.task)
    if task and params:
        try:
            selection = await _convert(channel, template_for(task, hub), params, "a search")
        except ParamsInvalid as error:  # Older code may have enqueued jobs that match.
            selection.problem = str(error)
    fields = equal_fields(params, decode_dict(selection.where) or {})
    optional = {name: hashes for name, hashes in zip(params, fields, strict=True) if name in selection.defaults}
    page = await history_queries.search(channel.ask, replace(search, equal_fields=fields, optional=optional), parent)
    if not page and (problem := selection.problem or describe_naive_times(params)):
        LOG.warning("! nothing matches `params`: %s", problem)
    return page
