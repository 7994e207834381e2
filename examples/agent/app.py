"""A Pydantic AI agent with tools, an approval and streamed tokens, which survives deploys and crashes.

Run these commands in `examples/agent`, and open http://localhost:8000:

    pip install pydantic-ai-slim fastapi uvicorn
    uvicorn app:app

Ask for a refund of order 7. While the agent writes or waits for your approval, reload the page, restart the server or
kill it with `kill -9`. The conversation continues, and no finished call of the model is repeated.

The model is a local stand-in, so no key is needed. For a real one, pass its name, as in `DurableModel("openai:gpt-5")`.
"""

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
)
from pydantic_ai.models import ModelRequestParameters
from pydantic_ai.models.wrapper import WrapperModel
from stand_in import model  # type: ignore[import-not-found]

import zhero
from zhero.fastapi import lifespan, router

QUESTIONS_PER_GENERATION = 20

questions = zhero.Message("question", str, queued=True)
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
                    ):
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
    zhero.emit({"kind": "approval", "text": f"Refund {amount} for order {order}?", "key": context.tool_call_id})
    is_approved = await approvals.receive(key=context.tool_call_id or "")  # The job uses no worker while it waits.
    if is_approved:
        await pay_back(order, amount)
    decision = "approved" if is_approved else "declined"
    zhero.emit({"kind": "decision", "text": decision})
    return decision


@zhero.task(retries=3, result_ttl=timedelta(hours=1))
async def conversation(history: list[ModelMessage] | None = None) -> None:
    latest: list[ModelMessage] = []
    for _ in range(QUESTIONS_PER_GENERATION):
        question = await questions.receive()
        zhero.emit({"kind": "question", "text": question})
        if question == "bye":
            return
        result = await agent.run(question, message_history=history)
        history, latest = result.all_messages(), result.new_messages()
    raise zhero.Continue(history=latest)  # A real application would keep a summary too.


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
    await questions.send(job_id, text, key=key)  # With its key, the page can safely repeat the request.


@app.post("/conversations/{job_id}/approvals", status_code=202)
async def decide(job_id: str, key: str, approved: bool) -> None:
    await approvals.send(job_id, approved, key=key)
