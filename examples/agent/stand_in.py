"""A scripted stand-in for a language model. Like a real one, it writes slowly and words each answer differently."""

import asyncio
import json
import random
import re
from collections.abc import AsyncIterator

from pydantic_ai import ModelMessage, ToolReturnPart, UserPromptPart
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel

WORD_S = 0.1
OPENINGS = ("Certainly.", "Of course.", "Gladly.", "Right away.")


def next_turn(messages: list[ModelMessage]) -> tuple[str, DeltaToolCall | None]:
    """Return the text that follows the last message, and the tool to call after it."""
    parts = [part for message in messages for part in message.parts]
    question = [str(part.content) for part in parts if isinstance(part, UserPromptPart)][-1]
    if (number := re.search(r"\d+", question)) is None:
        return "I can refund an order if you give me its number. Write bye to end this conversation.", None
    order, last = int(number[0]), parts[-1]
    if not isinstance(last, ToolReturnPart):
        text = (
            f"I am sorry that order {order} was not what you had hoped for. Let me look up what you have paid for it."
        )
        return text, DeltaToolCall("look_up_price", json.dumps({"order": order}))
    if last.tool_name == "look_up_price":
        text = f"You have paid {last.content}. A manager must approve each refund, so I am asking one now. Please wait."
        return text, DeltaToolCall("refund", json.dumps({"order": order, "amount": last.content}))
    return (
        f"The manager has {last.content} the refund of order {order}. Is there anything else that I can do for you?",
        None,
    )


async def write(messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
    text, call = next_turn(messages)
    answer = f"{random.choice(OPENINGS)} {text}"
    for word in answer.split():
        yield f"{word} "
        await asyncio.sleep(WORD_S)
    print(f"the model has answered: {answer}", flush=True)
    if call is not None:
        yield {0: call}


model = FunctionModel(stream_function=write)
