"""What can be done by the page. Each is written to the log, with who did it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any, cast

from ..dead_letters import each_failed
from ..errors import JobNotFound, ParamsInvalid
from ..hub import Hub
from ..logger import LOG
from ..tasks.job import NO_OPTIONS, enqueue_typed
from ..tasks.task import internals
from ..views.log import told_by_others

IDS_MAX = 1_000
"""Jobs that are named in one request."""
CANCEL_S = 5.0
"""A job may take long to stop; after this the page is told that it was asked to."""

Asked = dict[str, Any]
Action = Callable[[Hub, Asked], Awaitable[Any]]


async def act(hub: Hub, name: str, body: bytes, who: str) -> dict[str, Any]:
    """Do it.

    Args:
        name: a key of `ACTIONS`.
        body: what it is to be done with, as JSON.
        who: did it.

    Raises:
        ParamsInvalid: that is not what the action takes.
    """
    try:
        asked = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise ParamsInvalid(f"that is no JSON: {error}") from None
    if not isinstance(asked, dict):
        raise ParamsInvalid("send a JSON object")
    asked = cast("Asked", asked)
    done = await ACTIONS[name](hub, asked)
    shown = {key: value for key, value in asked.items() if key != "params"}  # some may be sensitive
    LOG.info("· dashboard: %s did %s %s", told_by_others(who), name, told_by_others(json.dumps(shown)))
    return {"done": done}


# --- jobs ---------------------------------------------------------------------------------------------------------


async def _retry(hub: Hub, asked: Asked) -> int:
    return await _of_letters(hub, asked, hub.retry)


async def _discard(hub: Hub, asked: Asked) -> int:
    return await _of_letters(hub, asked, hub.discard)


async def _of_letters(hub: Hub, asked: Asked, act: Callable[[str], Awaitable[bool]]) -> int:
    """Returns: with how many it was done."""
    if asked.get("all") is True:
        task, text = _text(asked, "task", optional=True), _text(asked, "text", optional=True)
        return await each_failed(hub, task or None, act, text)
    return await _each(asked, act)


async def _cancel(hub: Hub, asked: Asked) -> int:
    async def cancel(job_id: str) -> bool:
        try:
            async with asyncio.timeout(CANCEL_S):
                return await hub.cancel(job_id)
        except TimeoutError:  # it has been told to stop, and has not stopped yet
            return True

    return await _each(asked, cancel)


async def _each(asked: Asked, act: Callable[[str], Awaitable[bool]]) -> int:
    ids = asked.get("ids")
    if not isinstance(ids, list) or not all(isinstance(it, str) for it in cast("list[object]", ids)):
        raise ParamsInvalid("ids: give a list of ids of jobs")
    if len(cast("list[object]", ids)) > IDS_MAX:
        raise ParamsInvalid(f"ids: {IDS_MAX} at most")

    async def one(job_id: str) -> bool:
        try:
            return await act(job_id)
        except JobNotFound:  # it has ended, or somebody else was quicker
            return False

    return sum(await asyncio.gather(*map(one, cast("list[str]", ids))))


async def _enqueue(hub: Hub, asked: Asked) -> str:
    """Returns: the id of the job. `params`: name -> text, read as the task has it."""
    name, texts = _text(asked, "task"), asked.get("params", {})
    if not isinstance(texts, dict) or not all(isinstance(it, str) for it in cast("Asked", texts).values()):
        raise ParamsInvalid("params: give an object of texts")
    texts = cast("dict[str, str]", texts)
    found = hub.find_task(name)
    if found is None:
        return (await enqueue_typed(hub, name, {}, texts, NO_OPTIONS)).id
    return (await hub.enqueue(name, internals(found).read_typed({}, texts))).id


# --- tasks and schedules ------------------------------------------------------------------------------------------


async def _pause(hub: Hub, asked: Asked) -> list[str]:
    """Returns: members that did not answer."""
    minutes = asked.get("minutes")
    if minutes is not None and (not isinstance(minutes, int | float) or isinstance(minutes, bool) or minutes <= 0):
        raise ParamsInvalid("minutes: give a number above 0, or none")
    try:
        until = None if minutes is None else timedelta(minutes=minutes)
    except (OverflowError, ValueError):
        raise ParamsInvalid("minutes: that is too long") from None
    return await hub.pause(_text(asked, "task"), until=until)


async def _resume(hub: Hub, asked: Asked) -> bool:
    """All pauses of the task end."""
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
        raise ParamsInvalid(f"{name}: give a text")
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
