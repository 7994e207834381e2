"""The caller's part of the filter by task, queue, tags and arguments, which listings, bulk actions and pauses share.

A filter is converted by the task's signature. If the caller does not have the task, a member that has it does this.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple, cast

from zhero._model.codec.sensitive import sensitive_values
from zhero._model.codec.values import decode_dict, encode
from zhero._model.rules.search import Selection
from zhero._model.schema.requests import ActionResult, PauseJobs
from zhero._model.schema.selectors import ANY_TASK, Selector, rule_key
from zhero._runtime.channel import channel_of
from zhero._runtime.history import queries as history_queries
from zhero._runtime.history.arguments import equal_fields, parse_search
from zhero._runtime.history.records import Request, Search
from zhero._runtime.history.transport import ask_members
from zhero._runtime.history.views import HistoryPage
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import ParamsInvalid

from ..queries.bulk import refuse_empty_filters
from ..queries.failures import FailureGroups, group_attempts
from ..queries.filters import change_task
from . import parsers
from .filter_values import describe_naive_times
from .tags import parse_tags
from .task import Task
from .template import HubBase, definition_of, template_for


class Filter(NamedTuple):
    """A filter as the application has passed it. None selects all."""

    task: str | Task | None = None
    queue: str | None = None
    tags: Mapping[str, str] | None = None
    params: Mapping[str, Any] | None = None

    def refuse_empty(self, kind: str) -> Filter:
        """Return the filter of a bulk action on "failed" or "waiting" jobs, unless a part of it is empty."""
        refuse_empty_filters(kind, name=self.task, queue=self.queue, tags=self.tags, params=self.params)
        return self

    @property
    def keywords(self) -> dict[str, Any]:
        """The filter as keyword arguments of a method of `Hub`."""
        return {"name": self.task, "queue": self.queue, "tags": self.tags, "params": self.params}

    def without_params(self) -> Selector:
        """Validate the filter, and convert all of it but the arguments, or raise `ParamsInvalid`."""
        if self.params is not None and not _has_names(self.params):
            raise ParamsInvalid(
                "`params` or `where`: pass a dict from argument names to values, such as {'customer': 7}"
            )
        try:
            queue = "" if self.queue is None else parsers.queue(self.queue)
        except ValueError as error:
            raise ParamsInvalid(f"queue={self.queue!r}: {error}") from None
        task = "" if self.task is None else template_for(self.task, None).task
        if self.task is not None and not task:
            raise ParamsInvalid("`name` is empty: pass a task, or omit it to select the jobs of all tasks")
        return Selector(task, queue, () if self.tags is None else parse_tags(self.tags))


def _has_names(params: object) -> bool:
    return isinstance(params, Mapping) and all(isinstance(name, str) for name in cast("Iterable[object]", params))


async def select(hub: HubBase, given: Filter) -> Selector:
    """Convert the filter of a listing or of a bulk action, or raise `ParamsInvalid`."""
    selector = given.without_params()
    if not given.params:
        return selector
    selection = await _convert(hub, given.task, given.params, "a filter")
    if selection.problem:
        raise ParamsInvalid(selection.problem)
    if problem := describe_naive_times(given.params):
        LOG.warning("! filter matches only times without a zone: %s", problem)
    return selector._replace(where=selection.where, defaults=selection.defaults)


def convert_for_caller(given: Selection, tasks: Mapping[str, Task]) -> Selection | None:
    """Convert the filter of a caller without the task. Return None if this node does not have the task either."""
    if given.task not in tasks:
        return None
    try:
        return definition_of(tasks[given.task]).select(decode_dict(given.where) or {}, "a filter")
    except ParamsInvalid as error:
        return replace(given, problem=str(error))


async def _convert(hub: HubBase, task: str | Task | None, where: Mapping[str, Any], shown: str) -> Selection:
    template = template_for(task or "", hub)
    if template.definition is not None:
        return template.definition.select(where, shown)
    for name, value in where.items() if shown else ():
        if sensitive_values({name: value}, ()):
            raise ParamsInvalid(f"{name} is sensitive, so it cannot be part of {shown}: remove that argument")
    given = Selection(template.task, encode({**where}, "params"))
    replies = (await ask_members(channel_of(hub).ask, Request(selection=given)))[0] if task and where else []
    return next((reply.selection for _, reply in replies if reply.selection is not None), given)


def pause_filter(given: Filter, where: Mapping[str, Any] | None) -> Filter:
    """Return the filter of `pause` or `resume`, whose `where` is another name for `params`."""
    if where is not None and given.params is not None:
        raise ParamsInvalid("`where` is another name for `params`: pass only one of them")
    result = given if where is None else given._replace(params=where)
    result.without_params()  # The caller uses the name of the queue before the pause.
    for name, value in ("tags", given.tags), ("params", given.params):
        if value is not None and not value:  # An unset variable must not pause every tenant.
            raise ParamsInvalid(f"`{name}` is empty: pass a filter, or omit it")
    return result


async def set_pause(
    hub: HubBase, given: Filter, texts: dict[str, str] | None = None, *, for_ms: int = 0, is_resume: bool = False
) -> ActionResult:
    """Pause or resume the jobs that match a filter.

    Args:
        texts: The unparsed form of the arguments that came from the command line.
        for_ms: The length of the pause, or 0 for no end.
    """
    (task, queue, tags, _, _), where = given.without_params(), given.params or {}
    if not (task or queue or tags or where):
        raise ParamsInvalid("pass a task, `queue`, `tags` or `params`")
    selection = await _convert(hub, given.task, where, "" if is_resume else "a pause")
    if selection.problem and not (is_resume or texts):  # The node parses the texts, and then makes this check.
        raise ParamsInvalid(selection.problem)
    call = PauseJobs(task, selection.where, for_ms, is_resume, texts or None, selection.defaults, queue, tags)
    if not call.selector.is_scoped:  # zhero 0.5.0 knows a queue only by the name of its rule.
        call = replace(call, task=rule_key(call.selector)[0], queue="")
    result = await change_task(channel_of(hub), call)
    if not is_resume and (problem := describe_naive_times(where)):
        LOG.warning("! pause matches only times without a zone task=%s: %s", task or ANY_TASK, problem)
    return result


async def search_history(hub: HubBase, given: Filter, search: Search, parent: str | None) -> HistoryPage:
    """Return the finished jobs that match `search`, and have the tags and the arguments of a filter."""
    params, selection = given.params or {}, Selection(search.task)
    tags = () if given.tags is None else parse_tags(given.tags)
    if given.task and params:
        try:
            selection = await _convert(hub, given.task, params, "a search")
        except ParamsInvalid as error:  # Older code may have enqueued jobs that match.
            selection.problem = str(error)
    fields = equal_fields(params, decode_dict(selection.where) or {})
    optional = {name: hashes for name, hashes in zip(params, fields, strict=True) if name in selection.defaults}
    search = replace(search, equal_fields=fields, optional=optional, tags=tags)
    page = await history_queries.search(channel_of(hub).ask, search, parent)
    if not page and (problem := selection.problem or describe_naive_times(params)):
        LOG.warning("! nothing matches `params`: %s", problem)
    return page


async def group_failed_attempts(
    hub: HubBase, given: Filter, text: str, period: tuple[object, object] = (None, None)
) -> FailureGroups:
    """Group the newest failed attempts in the history that match a filter. `period` is `(since, until)`."""
    if given.params:
        raise ParamsInvalid("the history stores no arguments with an attempt: select attempts by task, queue or tags")
    channel, (task, queue, tags, _, _) = channel_of(hub), given.without_params()
    search = parse_search(task, None, None, text, queue, None, period, (1, None), channel.time_of_day_ms() / 1000)
    return await group_attempts(channel, replace(search, tags=tags))
