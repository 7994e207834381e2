"""The shapes of network partitions. Each function cuts routes in a lab for a while; the caller heals the lab.

`rng` decides which node is on which side. The functions wait only for time to pass, never for the nodes to react.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from itertools import permutations
from random import Random

from .lab import Lab, Route

FLAP_S = 1.0
STEP_S = 0.7

Shape = Callable[[Lab, Random, float], Awaitable[str]]
"""A function that partitions the lab for about the given seconds, and returns a description of the partition."""


def between(group: Iterable[str], others: Iterable[str]) -> Iterator[Route]:
    """Yield all routes between two groups, in both directions."""
    other_group = list(others)
    for one in group:
        for other in other_group:
            yield one, other
            yield other, one


async def halves(lab: Lab, rng: Random, span_s: float) -> str:
    """Split the nodes into two groups, for example two and three."""
    names = rng.sample(lab.names, len(lab.names))
    few, many = names[: len(names) // 2], names[len(names) // 2 :]
    lab.cut(between(few, many))
    await asyncio.sleep(span_s)
    return f"{' '.join(sorted(few))} | {' '.join(sorted(many))}"


async def isolated(lab: Lab, rng: Random, span_s: float) -> str:
    """Cut one node off from all others."""
    one, *others = rng.sample(lab.names, len(lab.names))
    lab.cut(between([one], others))
    await asyncio.sleep(span_s)
    return f"{one} alone"


async def one_way(lab: Lab, rng: Random, span_s: float) -> str:
    """Cut one direction only: from one node to another, from one node to all, or from all to one node."""
    one, *others = rng.sample(lab.names, len(lab.names))
    variant = rng.choice(("to one", "mute", "deaf"))
    if variant == "to one":
        lab.cut([(one, others[0])])
    elif variant == "mute":
        lab.cut((one, other) for other in others)
    else:
        lab.cut((other, one) for other in others)
    await asyncio.sleep(span_s)
    return f"{one} -> {others[0]}" if variant == "to one" else f"{one} {variant}"


async def bridge(lab: Lab, rng: Random, span_s: float) -> str:
    """Split the nodes into two groups, with one node in the middle that reaches both."""
    middle, *rest = rng.sample(lab.names, len(lab.names))
    half = len(rest) // 2
    lab.cut(between(rest[:half], rest[half:]))
    await asyncio.sleep(span_s)
    return f"{' '.join(sorted(rest[:half]))} - {middle} - {' '.join(sorted(rest[half:]))}"


async def ring(lab: Lab, rng: Random, span_s: float) -> str:
    """Let each node reach only its two neighbours, so that each of five nodes sees a different majority."""
    names = rng.sample(lab.names, len(lab.names))
    count = len(names)
    near = {frozenset((names[index], names[(index + 1) % count])) for index in range(count)}
    lab.cut(route for route in permutations(names, 2) if frozenset(route) not in near)
    await asyncio.sleep(span_s)
    return f"ring {' '.join(names)}"


async def flapping(lab: Lab, rng: Random, span_s: float) -> str:
    """Separate and reconnect two groups in alternate seconds."""
    names = rng.sample(lab.names, len(lab.names))
    group = rng.randint(1, len(names) // 2)
    for _ in range(max(1, round(span_s / 2 / FLAP_S))):
        lab.cut(between(names[:group], names[group:]))
        await asyncio.sleep(FLAP_S)
        lab.heal()
        await asyncio.sleep(FLAP_S)
    return f"{' '.join(sorted(names[:group]))} ~ {' '.join(sorted(names[group:]))}"


async def swizzle(lab: Lab, rng: Random, span_s: float) -> str:
    """Isolate the nodes one after another, and reconnect them in a different order."""
    going, coming = (rng.sample(lab.names, len(lab.names)) for _ in range(2))
    away: list[str] = []

    def cut() -> None:
        lab.cut(route for route in permutations(lab.names, 2) if away and not {*route}.isdisjoint(away))

    for name in going:
        away.append(name)
        cut()
        await asyncio.sleep(STEP_S)
    await asyncio.sleep(max(0.0, span_s - 2 * STEP_S * len(going)))
    for name in coming:
        away.remove(name)
        cut()
        await asyncio.sleep(STEP_S)
    return f"away {' '.join(going)}, back {' '.join(coming)}"


SHAPES: dict[str, Shape] = {
    "halves": halves,
    "isolated": isolated,
    "one way": one_way,
    "bridge": bridge,
    "ring": ring,
    "flapping": flapping,
    "swizzle": swizzle,
}
