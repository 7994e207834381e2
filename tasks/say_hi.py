"""The task `sayHi`, defined as a plain dict in the ActionHero style.

Try it with `zhero enqueue sayHi -p to=Ann --wait`.
"""

from typing import Any

import zhero


async def _run(api: zhero.Node, params: dict[str, Any]) -> str:
    text = f"Hi, {params.get('to', 'there')}!"
    api.log(text, "cyan")
    return text


say_hi = {
    "name": "sayHi",
    "description": "Log a greeting and return it",
    "scope": "any",
    "frequency": 0,
    "run": _run,
}
