"""The tasks `sayHello` and `sayGoodbye`, written in the ActionHero style.

    zhero run --tasks tasks        # logs a greeting once a second
    zhero enqueue sayGoodbye       # run this in another terminal

In this style, a task receives the node as `api` and all its arguments in the dict `params`.
"""

from typing import Any

import zhero


@zhero.task(name="sayHello", description="I say hello", scope="any", frequency="1s")
async def say_hello(api: zhero.Node, params: dict[str, Any]) -> None:
    """Log a greeting on one node, about once a second."""
    api.log("----- Hi There! ----", "green")


@zhero.task(name="sayGoodbye", description="I say goodbye", scope="any", frequency=0)
async def say_goodbye(api: zhero.Node, params: dict[str, Any]) -> None:
    """Log a goodbye message on one node. A frequency of 0 means that the task has no schedule."""
    api.log("----- Goodbye! ----", "blue")
