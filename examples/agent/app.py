"""A Pydantic AI agent with tools, an approval and streamed tokens, which survives deploys and crashes.

Run these commands in `examples/agent`, and open http://localhost:8000:

    pip install "pydantic-ai-slim[openai]" fastapi uvicorn
    uvicorn app:app

Ask for a refund of orders 7 and 8. While the agent writes or waits for your approval, reload the page, restart the
server or kill it with `kill -9`. The conversation continues, and no finished call of the model is repeated.

The model is a local stand-in, so no key is needed. For a real one, set `OPENAI_API_KEY` and pass its name, as in
`DurableModel("openai:gpt-6.2-sol")`.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from fastapi import FastAPI, Request
from fastapi.responses import FileResponse, JSONResponse
from pydantic_ai import (
    Agent,
    ModelMessage,
    ModelResponse,
    ModelSettings,
    PartDeltaEvent,
    PartStartEvent,
    RunContext,
    TextPart,
    TextPartDelta,
    ToolReturnPart,
)
from pydantic_ai.models import ModelRequestParameters
from pydantic_ai.models.wrapper import WrapperModel
from stand_in import model  # type: ignore[import-not-found]

import zhero
from zhero.fastapi import lifespan, router

QUESTIONS_PER_GENERATION = 20
TRANSCRIPT_MAX_BYTES = 256 * 1024
"""The size above which the oldest entries are dropped. To keep more, store the transcript in a database."""

Entry = dict[str, str]
"""A piece of the transcript. On the page, it replaces an earlier entry with the same `key`."""


@dataclass
class Question:
    text: str
    key: str


questions = zhero.Message("question", Question, queued=True)
approvals = zhero.Message("approval", bool)


class DurableModel(WrapperModel):
    """Makes each request to a model a durable step, and streams the model's text to the job's readers."""

    @zhero.step(key=(), retries=3)  # The messages have timestamps, so only its position identifies a request.
    async def request(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
    ) -> ModelResponse:
        async with self.wrapped.request_stream(messages, model_settings, model_request_parameters) as response:
            async for event in response:
                match event:
                    case (
                        PartStartEvent(part=TextPart(content=text))
                        | PartDeltaEvent(delta=TextPartDelta(content_delta=text))
                    ) if text:
                        zhero.emit({"kind": "answer", "text": text})
                    case _:
                        pass
        return response.get()


agent = Agent(DurableModel(model), instructions="You are the support of a shop.")


@agent.tool_plain
@zhero.step
async def look_up_price(order: int) -> int:
    """Return what the customer has paid for an order."""
    return 6 * order


@zhero.step
async def pay_back(order: int, amount: int) -> None:
    print(f"paid back {amount} for order {order}, key {zhero.current().step_key}", flush=True)


@agent.tool
async def refund(context: RunContext, order: int, amount: int) -> str:
    """Pay an order back, if a manager approves."""
    key, subject = context.tool_call_id or "", f"Refund {amount} for order {order}"
    zhero.emit({"kind": "approval", "text": f"{subject}?", "key": key})
    is_approved = await approvals.receive(key=key)  # The job uses no worker while it waits.
    if is_approved:
        await pay_back(order, amount)
    decision = f"{subject}: {'approved' if is_approved else 'declined'}"
    zhero.emit({"kind": "decision", "text": decision, "key": key})
    return decision


def entries_of(messages: list[ModelMessage]) -> Iterator[Entry]:
    """Yield what the page shows of the agent's messages."""
    for part in (part for message in messages for part in message.parts):
        if isinstance(part, TextPart) and part.content:
            yield {"kind": "answer", "text": part.content}
        elif isinstance(part, ToolReturnPart) and part.tool_name == "refund":
            yield {"kind": "decision", "text": str(part.content), "key": part.tool_call_id}


@zhero.task(retries=3, result_ttl=timedelta(hours=1))
async def conversation(history: list[ModelMessage] | None = None, earlier: list[Entry] | None = None) -> None:
    transcript = [*(earlier or ())]
    for entry in transcript:  # `Continue` has withdrawn the output.
        zhero.emit(entry)
    latest: list[ModelMessage] = []
    for _ in range(QUESTIONS_PER_GENERATION):
        question = await questions.receive()
        zhero.emit(entry := {"kind": "question", "text": question.text, "key": question.key})
        if question.text == "bye":
            return
        result = await agent.run(question.text, message_history=history)
        history, latest = result.all_messages(), result.new_messages()
        transcript += [entry, *entries_of(latest)]
    while len(str(transcript).encode()) > TRANSCRIPT_MAX_BYTES:
        del transcript[0]
    raise zhero.Continue(history=latest, earlier=transcript)  # A real application would give the model a summary too.


app = FastAPI(lifespan=lifespan(tasks=[conversation]))
# A real application checks here, and in the routes below, that the conversation belongs to the user.
app.include_router(router(lambda request, job_id: True), prefix="/jobs")


@app.exception_handler(zhero.JobNotFound)
async def report_unknown_job(request: Request, error: zhero.JobNotFound) -> JSONResponse:
    return JSONResponse({"detail": "no such conversation"}, 404)


@app.get("/")
async def show_page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))


@app.post("/conversations", status_code=202)
async def start_conversation() -> str:
    return (await conversation.enqueue()).id


@app.post("/conversations/{job_id}/questions", status_code=202)
async def ask(job_id: str, text: str, key: str) -> None:
    await questions.send(job_id, Question(text, key), key=key)  # With its key, the page can safely repeat the request.


@app.post("/conversations/{job_id}/approvals", status_code=202)
async def decide(job_id: str, key: str, approved: bool) -> None:
    await approvals.send(job_id, approved, key=key)
