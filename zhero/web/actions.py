"""The dashboard's actions, such as retry, cancel and pause. Each action is logged with the name of its user."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any, cast

from ..dead_letters import for_each_dead_letter
from ..errors import JobNotFound, ParamsInvalid
from ..hub import Hub
from ..logger import LOG
from ..tasks.job import NO_OPTIONS, enqueue_from_shell
from ..tasks.task import internals
from ..views.log import sanitize_untrusted

IDS_MAX = 1_000
"""The maximum number of job ids in one request."""
CANCEL_S = 5.0
"""The time to wait for a cancelled job to stop. After that, the cancellation is reported as requested."""

Asked = dict[str, Any]
Action = Callable[[Hub, Asked], Awaitable[Any]]


async def act(hub: Hub, name: str, body: bytes, who: str) -> dict[str, Any]:
    """Run an action, log it, and return the JSON response.

    Args:
        hub: The node or client that performs the action.
        name: A key of `ACTIONS`.
        body: The action's arguments, as a JSON object.
        user: The user's name, for the log.

    Raises:
        ParamsInvalid: The body is not valid for this action.
    """
    try:
        asked = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise ParamsInvalid(f"the body is not valid JSON: {error}") from None
    if not isinstance(asked, dict):
        raise ParamsInvalid("send a JSON object")
    asked = cast("Asked", asked)
    done = await ACTIONS[name](hub, asked)
    shown = {key: value for key, value in asked.items() if key != "params"}  # Task arguments may be sensitive.
    LOG.info(
        "· dashboard action user=%s action=%s request=%s",
        sanitize_untrusted(who),
        name,
        sanitize_untrusted(json.dumps(shown)),
    )
    return {"done": done}


# --- jobs ---------------------------------------------------------------------------------------------------------


async def _retry(hub: Hub, asked: Asked) -> int:
    return await _of_letters(hub, asked, hub.retry)


async def _discard(hub: Hub, asked: Asked) -> int:
    return await _of_letters(hub, asked, hub.discard)


async def _of_letters(hub: Hub, asked: Asked, act: Callable[[str], Awaitable[bool]]) -> int:
    """Apply an operation to the dead letters that the request selects, and return how many it affected."""
    if asked.get("all") is True:
        task, text = _text(asked, "task", optional=True), _text(asked, "text", optional=True)
        return await for_each_dead_letter(hub, task or None, act, text)
    return await _each(asked, act)


async def _cancel(hub: Hub, asked: Asked) -> int:
    async def cancel(job_id: str) -> bool:
        try:
            async with asyncio.timeout(CANCEL_S):
                return await hub.cancel(job_id)
        except TimeoutError:  # The job was asked to stop and is still stopping.
            return True

    return await _each(asked, cancel)


async def _each(asked: Asked, act: Callable[[str], Awaitable[bool]]) -> int:
    ids = asked.get("ids")
    if not isinstance(ids, list) or not all(isinstance(it, str) for it in cast("list[object]", ids)):
        raise ParamsInvalid("ids: expected a list of job ids")
    if len(cast("list[object]", ids)) > IDS_MAX:
        raise ParamsInvalid(f"ids: at most {IDS_MAX} are allowed")

    async def one(job_id: str) -> bool:
        try:
            return await act(job_id)
        except JobNotFound:  # The job has finished, or another user acted first.
            return False

    return sum(await asyncio.gather(*map(one, cast("list[str]", ids))))


async def _enqueue(hub: Hub, asked: Asked) -> str:
    """Enqueue a job and return its id. The arguments arrive as strings and are converted to the annotated types."""
    name, texts = _text(asked, "task"), asked.get("params", {})
    if not isinstance(texts, dict) or not all(isinstance(it, str) for it in cast("Asked", texts).values()):
        raise ParamsInvalid("params: expected an object with string values")
    texts = cast("dict[str, str]", texts)
    found = hub.find_task(name)
    if found is None:
        return (await enqueue_from_shell(hub, name, {}, texts, NO_OPTIONS)).id
    return (await hub.enqueue(name, internals(found).read_typed({}, texts))).id


# --- tasks and schedules ------------------------------------------------------------------------------------------


async def _pause(hub: Hub, asked: Asked) -> list[str]:
    """Pause a task, and return the names of members that did not reply."""
    minutes = asked.get("minutes")
    if minutes is not None and (not isinstance(minutes, int | float) or isinstance(minutes, bool) or minutes <= 0):
        raise ParamsInvalid("minutes: expected a positive number or null")
    try:
        until = None if minutes is None else timedelta(minutes=minutes)
    except (OverflowError, ValueError):
        raise ParamsInvalid("minutes: the number is too large") from None
    return await hub.pause(_text(asked, "task"), until=until)


async def _resume(hub: Hub, asked: Asked) -> bool:
    """End all pauses of a task, and return whether there were any."""
    name = _text(asked, "task")
    lifted = [await hub.resume(name, it.where) for it in (await hub.status()).pauses if it.name == name]
    return any(lifted)


async def _start_task(hub: Hub, asked: Asked) -> bool:
    return await hub.start_task(_text(asked, "task"))


async def _stop_task(hub: Hub, asked: Asked) -> bool:
    return await hub.stop_task(_text(asked, "task"))


async def _run_plan(hub: Hub, asked: Asked) -> str:
    return (await hub.run_plan(_text(asked, "name"))).id


async def _pause_plan(hub: Hub, asked: Asked) -> None:
    await hub.pause_plan(_text(asked, "name"))


async def _resume_plan(hub: Hub, asked: Asked) -> None:
    await hub.resume_plan(_text(asked, "name"))


async def _remove_plan(hub: Hub, asked: Asked) -> None:
    await hub.remove_plan(_text(asked, "name"))


def _text(asked: Asked, name: str, *, optional: bool = False) -> str:
    value = asked.get(name)
    if value is None and optional:
        return ""
    if not isinstance(value, str) or not value:
        raise ParamsInvalid(f"{name}: expected a non-empty string")
    return value


ACTIONS: dict[str, Action] = {
    "retry": _retry,
    "discard": _discard,
    "cancel": _cancel,
    "enqueue": _enqueue,
    "pause": _pause,
    "resume": _resume,
    "start-task": _start_task,
    "stop-task": _stop_task,
    "run-plan": _run_plan,
    "pause-plan": _pause_plan,
    "resume-plan": _resume_plan,
    "remove-plan": _remove_plan,
}
