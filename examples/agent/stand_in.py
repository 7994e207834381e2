"""A scripted stand-in for a language model.

Like a real API, it writes slowly, words each answer differently, calls several tools in one response, sends their
arguments in pieces, sometimes calls them without any text, and now and then loses its connection.
"""

import asyncio
import itertools
import json
import random
import re
from collections.abc import AsyncIterator

from pydantic_ai import ModelMessage, ToolReturnPart, UserPromptPart
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel

WORD_S = 0.1
REQUESTS_PER_FAILURE = 12
OPENINGS = ("Certainly.", "Of course.", "Gladly.", "Right away.")

request_numbers = itertools.count(1)


def next_turn(messages: list[ModelMessage]) -> tuple[str, str, list[dict[str, object]]]:
    """Return the text that follows the last message, the tool to call after it, and the arguments of each call."""
    parts = [part for message in messages for part in message.parts]
    question = [str(part.content) for part in parts if isinstance(part, UserPromptPart)][-1]
    orders = [*dict.fromkeys(map(int, re.findall(r"\d{1,9}", question)))]
    results = [part for part in messages[-1].parts if isinstance(part, ToolReturnPart)]
    if not orders:
        return "I can refund orders if you give me their numbers. Write bye to end this conversation.", "", []
    if not results:
        text = f"I am sorry that order {orders[0]} was not what you had hoped for. Let me look up what you have paid."
        return text if len(orders) == 1 else "", "look_up_price", [{"order": order} for order in orders]
    if results[0].tool_name == "look_up_price":
        prices = " and ".join(str(result.content) for result in results)
        text = f"You have paid {prices}. A manager must approve each refund, so I am asking one now. Please wait."
        return text, "refund", [{"order": o, "amount": r.content} for o, r in zip(orders, results, strict=True)]
    return "The manager has decided, as you can see above. Is there anything else that I can do for you?", "", []


async def write(messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
    text, tool, calls = next_turn(messages)
    answer = text and f"{random.choice(OPENINGS)} {text}"
    fails = next(request_numbers) % REQUESTS_PER_FAILURE == 0
    yield ""
    for word in answer.split()[: 3 if fails else None]:
        yield f"{word} "
        await asyncio.sleep(WORD_S)
    if fails:
        raise ConnectionError("the model's API has closed the connection")
    print(f"the model has answered: {answer}", flush=True)
    for index, arguments in enumerate(calls):
        yield {index: DeltaToolCall(tool)}
        for piece in itertools.batched(json.dumps(arguments), 5, strict=False):
            yield {index: DeltaToolCall(json_args="".join(piece))}


model = FunctionModel(stream_function=write)
