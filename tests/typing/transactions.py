"""Type assertions for the calls that enqueue with a transaction. Checked, never run."""

# pyright: strict, reportUnnecessaryTypeIgnoreComment=true

from typing import assert_type

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import zhero
from zhero.django import enqueue_on_commit
from zhero.sqlalchemy import Outbox, enqueue_after_commit


@zhero.task
async def send(to: str, copies: int = 1) -> None: ...


@zhero.batch()
def index(documents: list[int]) -> None: ...


class Resize(zhero.Task):
    name = "resize"

    def run(self, width: int) -> None: ...


def right_arguments(outbox: Outbox, session: Session, other: AsyncSession, unknown: zhero.Task) -> None:
    assert_type(outbox.enqueue(session, send, "ann", copies=2), str)
    outbox.enqueue(other, send.options(run_in="1h"), to="ann")
    outbox.enqueue(session, index, 7)
    outbox.enqueue(session, Resize(), width=3)
    outbox.enqueue(session, unknown, "anything")
    outbox.enqueue(session, zhero.Flow("order"))
    enqueue_after_commit(session, send, "ann")
    enqueue_on_commit(send, "ann")


def wrong_arguments(outbox: Outbox, session: Session) -> None:
    outbox.enqueue(session, send, 7)  # type: ignore[arg-type]
    outbox.enqueue(session, send)  # type: ignore[arg-type]
    outbox.enqueue(session, send.options(run_in="1h"), "ann", copis=2)  # type: ignore[call-arg]
    outbox.enqueue(session, index, "seven")  # type: ignore[call-overload]
    outbox.enqueue(session, Resize(), width="wide")  # type: ignore[call-overload]
    outbox.enqueue(session, zhero.Flow("order"), 7)  # type: ignore[call-overload]
    enqueue_after_commit(session, send, 7)  # type: ignore[arg-type]
    enqueue_on_commit(send, 7)  # type: ignore[arg-type]
