"""Enqueueing unique jobs in a cluster of engines."""

from __future__ import annotations

from tests.support.conversations import Node
from zhero._model.codec.values import encode
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Accepted, Enqueue


def params(**arguments: object) -> bytes:
    return encode(arguments, "params")


def enqueue_one(node: Node, task: str, delay_ms: int = 0, **arguments: object) -> tuple[JobId, bool]:
    """Enqueue a job. Return the id of the resulting job, and whether that job already existed."""
    job = node.new_id()
    answer = node.ask(Enqueue(task, [(job, params(**arguments))], delay_ms=delay_ms))
    assert isinstance(answer, Accepted), answer
    assert answer.existed is (answer.jobs != [job])
    return answer.jobs[0], answer.existed
