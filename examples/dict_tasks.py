"""Use the ActionHero style: a task defined as a dict, job drafts, and actions.

    python examples/dict_tasks.py

`node.task({...})` validates the task name and the arguments, and returns a draft. You can enqueue the draft, run it
directly, or cancel it. The built-in task `runAction` calls a registered function by its name.
"""

import asyncio
import time
from typing import Any

import zhero


async def send(api: zhero.Node, params: dict[str, Any]) -> str:
    api.log(f"to {params['to']}", "green")
    return f"sent to {params['to']}"


send_email = {
    "name": "sendEmail",
    "description": "Send an email",
    "scope": "any",
    "frequency": 0,
    "run": send,
}

node = zhero.Node(tasks=[send_email])


@node.action
async def count_users(country: str) -> int:
    return len(country)


async def main() -> None:
    async with node:
        draft = node.task({"name": "sendEmail", "params": {"to": "ann"}, "toAnnounce": True})
        job = await draft.enqueue()
        print("enqueued:", await job.result(timeout=5))
        print("run directly:", await draft.run())

        in_an_hour_ms = (time.time() + 3600) * 1000
        later = node.task({"name": "sendEmail", "runAt": in_an_hour_ms, "params": {"to": "bob"}})
        await later.enqueue()
        print("cancelled:", await later.cancel())

        try:
            node.task({"name": "sendFax"})
        except zhero.TaskNotFound as error:
            print("rejected:", error)

        job = await node.enqueue("runAction", {"action": "count_users", "country": "Peru"})
        print("action:", await job.result(timeout=5))
        job = await node.enqueue("runAction", {"action": "nothing"})
        try:
            await job.result(timeout=5)
        except zhero.JobFailed as error:
            print("failed:", error)


if __name__ == "__main__":
    asyncio.run(main())
