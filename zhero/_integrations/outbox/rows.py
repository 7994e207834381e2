"""Turn an enqueue call or a message into a row, and relay rows to the cluster."""

# pyright: reportPrivateUsage=false

import operator
import os
import time
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import replace

from zhero._api.steps.sending import Sending
from zhero._api.tasks.template import HubBase, definition_of
from zhero._model.codec.encodings import WireError
from zhero._model.schema.ids import display_id
from zhero._model.schema.requests import Enqueue
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._runtime.storage.inbox.record import pack_record, unpack_record
from zhero._runtime.storage.inbox.relay import (
    BATCH_COUNT,
    RETRY_INTERVAL_S,
    Failure,
    Relay,
    StoredCall,
    find_replaced,
    is_batch_full,
)
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import NotReached

from .messages import Delivery, pack_message
from .table import Row, RowKey, Table, as_ascii

WRITER_HEAD_START_MS = 2_000
"""How long a row is left to the process that wrote it."""
RETRY_MAX_MS = 30_000
"""The longest time after which a refused row is submitted again. Until then, the time grows with the row's age."""
ANSWER_TIMEOUT_S = 30.0
_ID = operator.attrgetter("id")

_last_id_at_ns = 0


def next_row_id() -> str:
    """Return an id that is higher than all earlier ones of this process. It begins with the time, in hexadecimal ns."""
    global _last_id_at_ns
    at_ns = _last_id_at_ns = max(time.time_ns(), _last_id_at_ns + 1)
    return f"{at_ns:016x}{os.urandom(8).hex()}"


def new_row(call: Enqueue) -> Row:
    return _row(call.task, display_id(call.jobs[0][0], call.key), pack_record(call))


def new_message_row(sending: Sending) -> Row:
    return _row(MESSAGE_TASK, sending.job_id, pack_message(sending))


def _row(task: str, job_id: str, record: bytes) -> Row:
    row_id = next_row_id()
    called_at_ns = int(row_id[:16], 16)
    due_at_ms = called_at_ns // 1_000_000 + WRITER_HEAD_START_MS
    return Row(row_id, as_ascii(task), as_ascii(job_id), record, called_at_ns, due_at_ms)


def relay_rows(table: Table, hub: HubBase, keys: Iterable[RowKey]) -> bool:
    """Submit those of the rows that exist, and remove the accepted ones. Return whether the cluster can accept more.

    This needs no lock, because the relay may submit a call any number of times. It blocks, and raises the errors of
    the database and of the hub. The rows then stay.
    """
    return all(_relay_batch(table, hub, table.read(ids)) for ids in _in_batches(keys))


def _in_batches(keys: Iterable[RowKey]) -> Iterator[list[str]]:
    ids, size_bytes = list[str](), 0
    for key in keys:
        ids.append(key.id)
        size_bytes += key.size_bytes
        if is_batch_full(len(ids), size_bytes):
            yield ids
            ids, size_bytes = [], 0
    if ids:
        yield ids


def _relay_batch(table: Table, hub: HubBase, rows: list[Row]) -> bool:
    """Relay the jobs among some rows, and then the messages."""
    jobs = [row for row in rows if row.task != MESSAGE_TASK]
    if jobs and not _relay_jobs(table, hub, jobs):
        return False
    by_job: dict[str, list[Row]] = {}
    for row in rows:
        if row.task == MESSAGE_TASK:
            by_job.setdefault(row.job, []).append(row)
    sent, failures, new_errors = list[str](), dict[str, Failure](), set[str]()
    delivery = Delivery(hub._channel)
    try:
        for job, messages in by_job.items():
            ready, stuck = _line_up(table, hub, messages)
            count, error = delivery.send(ready)
            sent += [row.id for row in ready[:count]]
            for row in ready[count:] + stuck:
                text, error = error or f"message for job {job}: an earlier row of that job is stuck", None
                failures[row.id] = Failure(text)
                if as_ascii(text) != row.error:
                    new_errors.add(text)
    finally:
        if sent:
            table.remove(sent)
    table.postpone(failures, dict.fromkeys(failures, _next_attempt_at_ms(None)))
    for text in sorted(new_errors):
        LOG.warning("! a message stays in the outbox for now error=%s", text)
    return True


def _line_up(table: Table, hub: HubBase, messages: list[Row]) -> tuple[list[Row], list[Row]]:
    """Return the messages of one job that can be sent now, in order, and those that another row holds up."""
    if ahead := _other_rows_ahead(table, messages):  # Their writer may be slow, or dead.
        others = table.read(next(_in_batches(ahead)))
        if jobs := [row for row in others if row.task != MESSAGE_TASK]:
            _relay_jobs(table, hub, jobs)
        messages = sorted([*messages, *[row for row in others if row.task == MESSAGE_TASK]], key=_ID)
        ahead = _other_rows_ahead(table, messages)
    if not ahead:
        return messages, []
    has_job_row = bool(table.find_ahead(messages[0].job, "", 1))  # It also holds up messages that are older than it.
    count = 0 if has_job_row else bisect_left(messages, ahead[0].id, key=_ID)
    return messages[:count], messages[count:]


def _other_rows_ahead(table: Table, messages: list[Row]) -> list[RowKey]:
    ids, last = {row.id for row in messages}, messages[-1]
    return [key for key in table.find_ahead(last.job, last.id, len(ids) + BATCH_COUNT) if key.id not in ids]


def _relay_jobs(table: Table, hub: HubBase, rows: list[Row]) -> bool:
    calls, failures = dict[str, StoredCall](), dict[str, Failure]()
    for row in rows:
        try:
            call = replace(unpack_record(bytes(row.record)), is_in_doubt=bool(row.is_in_doubt))
            calls[row.id] = StoredCall(call, operator.index(row.called_at_ns))
        except (WireError, TypeError) as error:  # In SQLite, any column can have any type.
            failures[row.id] = Failure(f"task {row.task}: cannot read the row: {error}", bool(row.is_in_doubt))
    tasks = filter(None, map(hub._find_task, {stored.call.task for stored in calls.values()}))
    specs = {name: definition_of(task).spec for task in tasks for name in definition_of(task).names}
    relay = Relay(calls.items(), hub._channel.ask_soon, find_replaced(reversed(calls.values()), specs))
    try:
        for future in relay.futures:
            future.result(ANSWER_TIMEOUT_S)
    except TimeoutError:
        raise NotReached(f"the cluster has not replied within {ANSWER_TIMEOUT_S:g} s") from None
    settlement = relay.settle()
    table.remove(settlement.finished)
    failures |= settlement.refused
    table.postpone(failures, {row_id: _next_attempt_at_ms(calls.get(row_id)) for row_id in failures})
    errors = {as_ascii(failure.error) for failure in failures.values()}
    for text in sorted(errors - {row.error for row in rows}):
        LOG.warning("! jobs stay in the outbox for now error=%s", text)
    return settlement.may_continue


def _next_attempt_at_ms(stored: StoredCall | None) -> int:
    now_ns = time.time_ns()
    age_ms = 0 if stored is None else (now_ns - stored.called_at_ns) // 1_000_000
    return now_ns // 1_000_000 + min(max(int(RETRY_INTERVAL_S * 1000), age_ms // 4), RETRY_MAX_MS)
