"""The dashboard's actions, such as retry, cancel and pause. Each action is logged with the name of the acting user."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, NamedTuple, cast

from zhero._api.hub import Hub
from zhero._api.queries import waiting
from zhero._api.queries.bulk import count_successes
from zhero._api.queries.jobs import change_failed
from zhero._api.queries.retries import why_not_retried
from zhero._api.steps.messages import send_text
from zhero._api.tasks.enqueue import prepare_texts, submit
from zhero._api.tasks.selections import Filter, select
from zhero._api.tasks.template import template_for
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Call, DiscardFailedJob, RetryFailedJob
from zhero._model.schema.selectors import ANY_TASK
from zhero._model.views.event_table import sanitize_untrusted
from zhero._model.views.job_notes import describe_delivery
from zhero._model.views.queues import PauseView
from zhero._model.views.redaction import HIDDEN
from zhero._runtime.channel import channel_of
from zhero._system.diagnostics.logger import LOG
from zhero._system.diagnostics.spelling import did_you_mean
from zhero._system.errors import ParamsInvalid, ZheroError

from .limit_overrides import key_field
from .messages import FILTER_FIELDS, filter_of_action, parse_timestamp

IDS_MAX_COUNT = 1_000
"""The maximum number of job ids in one request."""
EXPLAINED_MAX_COUNT = 3
"""The number of jobs for which a reply explains why they were not retried."""
CANCEL_TIMEOUT_S = 5.0
"""How long the dashboard waits for a cancelled job to stop.

After this time, the dashboard reports the job as cancelled even if the job has not stopped yet.
"""

_UNLOGGED_FIELDS = ("params", "value", "key", "key_id", "rule")  # Arguments, messages and keys may be sensitive.

Payload = dict[str, Any]
Action = Callable[[Hub, Payload], Awaitable[Any]]


class _Noted(NamedTuple):
    """The result of an action, with a note for the user."""

    done: int
    note: str


async def run_action(hub: Hub, name: str, body: bytes, user: str) -> dict[str, Any]:
    """Perform one of the `ACTIONS` with the JSON arguments in `body`, log it, and return the JSON response."""
    try:
        payload = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise ParamsInvalid(f"the request body is not valid JSON: {error}") from None
    if not isinstance(payload, dict):
        raise ParamsInvalid("the request body must be a JSON object")
    payload = cast("Payload", payload)
    result = await ACTIONS[name](hub, payload)
    logged = {key: value for key, value in payload.items() if key not in _UNLOGGED_FIELDS}
    LOG.info(
        "· dashboard action user=%s action=%s request=%s",
        sanitize_untrusted(user),
        name,
        sanitize_untrusted(json.dumps(logged)),
    )
    return result._asdict() if isinstance(result, _Noted) else {"done": result}


# --- jobs ---------------------------------------------------------------------------------------------------------


_FILTERS = ("text", "error")


async def _apply_to_failed(
    hub: Hub,
    payload: Payload,
    by_id: Callable[[str], Awaitable[bool]],
    change: Callable[[JobId], Call],
    notes: list[str],
) -> int:
    """Act on the permanently failed jobs that the request selects. Return the number of affected jobs."""
    # The page sends `until` without `all`.
    if payload.get("all") is not True and ("until" not in payload or "ids" in payload):
        return await _apply_to_ids(payload, by_id)
    fields = (*FILTER_FIELDS, *_FILTERS, "until")
    _refuse_unknown(payload, (*fields, "all", "max_count"))
    text, error = (None if payload.get(name) is None else _string_field(payload, name) for name in _FILTERS)
    until = parse_timestamp("until", _string_field(payload, "until")) if "until" in payload else None
    if type(payload.get("max_count", 0)) is not int:
        raise ParamsInvalid("max_count: expected an integer")
    selector = await select(hub, filter_of_action(payload).refuse_empty("failed"))
    return await change_failed(channel_of(hub), change, selector, text, error, until, payload.get("max_count"), notes)


async def _retry(hub: Hub, payload: Payload) -> int | _Noted:
    retried, notes = set[str](), list[str]()
    from_step = payload.get("from_step")
    if from_step is not None and (payload.get("all") is True or "ids" not in payload or len(_ids_field(payload)) != 1):
        raise ParamsInvalid("from_step: applies to one job, so `ids` must have exactly one id")

    async def retry(job_id: str) -> bool:
        if is_retried := await hub.retry(job_id, from_step=from_step):
            retried.add(job_id)
        return is_retried

    count = await _apply_to_failed(hub, payload, retry, RetryFailedJob, notes)
    if "ids" in payload and payload.get("all") is not True:
        for job_id in [job_id for job_id in _ids_field(payload) if job_id not in retried][:EXPLAINED_MAX_COUNT]:
            with suppress(ZheroError):  # The other jobs are retried, whatever happens to this lookup.
                notes.append(f"job {job_id} was not retried, because {await why_not_retried(hub, job_id)}")
    return _Noted(count, "; ".join(notes)) if notes else count


async def _run_again(hub: Hub, payload: Payload) -> Payload:
    job = await hub.run_again(_string_field(payload, "id"), enqueue_on_commit=False)
    return {"id": job.id, "existed": job.existed}


async def _cancel(hub: Hub, payload: Payload) -> int:
    async def cancel(job_id: str) -> bool:
        try:
            async with asyncio.timeout(CANCEL_TIMEOUT_S):
                return await hub.cancel(job_id)
        except TimeoutError:  # The job was asked to stop and is still stopping.
            return True

    return await _apply_to_ids(payload, cancel)


async def _cancel_waiting(hub: Hub, payload: Payload) -> int:
    """Cancel one part of the jobs that the screen `waiting-ids` has selected."""
    return await waiting.cancel(channel_of(hub), waiting.from_tokens(_ids_field(payload)))


async def _apply_to_ids(payload: Payload, operation: Callable[[str], Awaitable[bool]]) -> int:
    return await count_successes(operation, _ids_field(payload))


def _ids_field(payload: Payload) -> list[str]:
    ids = payload.get("ids")
    if not isinstance(ids, list) or not all(isinstance(item, str) for item in cast("list[object]", ids)):
        raise ParamsInvalid("`ids` must be a list of job ids")
    if len(cast("list[object]", ids)) > IDS_MAX_COUNT:
        raise ParamsInvalid(f"`ids` is too long: at most {IDS_MAX_COUNT} job ids are allowed in one request")
    return cast("list[str]", ids)


async def _enqueue(hub: Hub, payload: Payload) -> str:
    """Enqueue a job and return its id. The arguments arrive as strings and are converted to the annotated types."""
    name, texts = _string_field(payload, "task"), payload.get("params", {})
    if not isinstance(texts, dict) or not all(isinstance(value, str) for value in cast("Payload", texts).values()):
        raise ParamsInvalid("`params` must be a JSON object whose values are strings")
    # Without `extra`, the call for a periodic task would start its schedule, and not a run.
    template = template_for(name, hub).with_options({"extra": True, "tags": payload.get("tags")})
    (job,) = await submit(hub, prepare_texts(hub, template, {}, cast("dict[str, str]", texts)))
    return job.id


async def _send(hub: Hub, payload: Payload) -> bool | _Noted:
    """Send a message, whose value the job converts to the message's type. Return False if the job already has it."""
    value, key = payload.get("value"), payload.get("key", "")
    if not (isinstance(value, str) and isinstance(key, str)):
        raise ParamsInvalid('`value` and `key` must be strings, such as "true" or "7"')
    job_id, name = _string_field(payload, "id"), _string_field(payload, "name")
    view = await hub.job(job_id)  # The job is read first, because the message may let it go on.
    is_sent = await send_text(channel_of(hub), job_id, name, value, key)
    return _Noted(is_sent, note) if is_sent and (note := describe_delivery(view, name, key)) else is_sent


# --- tasks and schedules ------------------------------------------------------------------------------------------


async def _pause(hub: Hub, payload: Payload) -> list[str]:
    """Pause the jobs that match a filter, and return the names of members that did not reply."""
    _refuse_unknown(payload, (*FILTER_FIELDS, "minutes"))
    return await hub.pause(**filter_of_action(payload).keywords, until=_minutes_field(payload))


def _refuse_unknown(payload: Payload, fields: tuple[str, ...]) -> None:
    """Refuse unknown fields, because with a mistyped filter the action would apply to more jobs."""
    for field in payload.keys() - fields:
        raise ParamsInvalid(f"unknown field {field!r}{did_you_mean(field.lower(), fields)}")


def _minutes_field(payload: Payload) -> timedelta | None:
    minutes = payload.get("minutes")
    if minutes is not None and (not isinstance(minutes, int | float) or isinstance(minutes, bool) or minutes <= 0):
        raise ParamsInvalid("`minutes` must be a positive number or null")
    try:
        return None if minutes is None else timedelta(minutes=minutes)
    except OverflowError, ValueError:
        raise ParamsInvalid("the value of `minutes` is too large") from None


async def _resume(hub: Hub, payload: Payload) -> bool:
    """Undo the pause with a filter or with the text `rule`, or those of a task. Return whether there was one."""
    _refuse_unknown(payload, ("rule",) if "rule" in payload else FILTER_FIELDS)
    if "rule" in payload:  # JSON does not have the types of the rule's arguments.
        rules = [pause for pause in (await hub.status()).pauses if str(pause) == payload["rule"]]
        return any([await _resume_rule(hub, pause) for pause in rules])
    if (given := filter_of_action(payload)) != Filter(given.task):
        return await hub.resume(**given.keywords)
    name = _string_field(payload, "task")
    pauses = [pause for pause in (await hub.status()).pauses if pause.name == name and not pause.is_scoped]
    # A sensitive key is not known here, so its pause is lifted together with those of all other keys.
    filters = [{} if pause.limit and HIDDEN in pause.where.values() else pause.where for pause in pauses]
    resumed = [await hub.resume(name, where) for where in filters]
    return any(resumed)


async def _resume_rule(hub: Hub, pause: PauseView) -> bool:
    task, where = None if pause.name == ANY_TASK else pause.name, {} if HIDDEN in pause.where.values() else pause.where
    is_whole_queue = pause.queue is not None and not pause.is_scoped
    return await hub.resume(None if is_whole_queue else task, where, queue=pause.queue, tags=pause.tags or None)


async def _set_limit(hub: Hub, payload: Payload) -> list[str]:
    """Override a limit, and return the names of members that did not reply."""
    _refuse_other_fields(payload, "running", "rate", "burst", "minutes")
    values = {name: payload.get(name) for name in ("running", "rate", "burst")}
    name, until = _string_field(payload, "name"), _minutes_field(payload)
    if isinstance(key := payload.get("key"), str) and key != key.strip():
        raise ParamsInvalid("the key begins or ends with a space: remove it, or call `set_limit` if the jobs have it")
    return await hub.set_limit(name, key=key_field(payload), until=until, **values)


async def _reset_limit(hub: Hub, payload: Payload) -> bool:
    _refuse_other_fields(payload)
    return await hub.reset_limit(_string_field(payload, "name"), key=key_field(payload))


def _refuse_other_fields(payload: Payload, *fields: str) -> None:
    """Refuse unknown fields, because with a mistyped `key` the action would apply to the whole limit."""
    known = ("name", "key", "key_id", *fields)
    for field in payload.keys() - known:
        raise ParamsInvalid(f"unknown field {field!r}: expected {', '.join(known)}")


async def _run_plan(hub: Hub, payload: Payload) -> str:
    return (await hub.run_plan(_string_field(payload, "name"), enqueue_on_commit=False)).id


def _string_field(payload: Payload, name: str) -> str:
    value = payload.get(name)
    if not isinstance(value, str) or not value:
        raise ParamsInvalid(f"{name}: expected a non-empty string")
    return value


ACTIONS: dict[str, Action] = {
    "retry": _retry,
    "discard": lambda hub, payload: _apply_to_failed(hub, payload, hub.discard, DiscardFailedJob, []),
    "run-again": _run_again,
    "cancel": _cancel,
    "cancel-waiting": _cancel_waiting,
    "wake": lambda hub, payload: hub.wake(_string_field(payload, "id")),
    "enqueue": _enqueue,
    "send": _send,
    "pause": _pause,
    "resume": _resume,
    "set-limit": _set_limit,
    "reset-limit": _reset_limit,
    "start-task": lambda hub, payload: hub.start_task(_string_field(payload, "task")),
    "stop-task": lambda hub, payload: hub.stop_task(_string_field(payload, "task")),
    "run-plan": _run_plan,
    "pause-plan": lambda hub, payload: hub.pause_plan(_string_field(payload, "name")),
    "resume-plan": lambda hub, payload: hub.resume_plan(_string_field(payload, "name")),
    "remove-plan": lambda hub, payload: hub.remove_plan(_string_field(payload, "name")),
}
