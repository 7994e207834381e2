"""A job's idempotency key survives every form in which the job is stored or sent."""

from dataclasses import replace

from zhero._api.exports.contents import Contents, ExportedJob
from zhero._api.exports.file_format import export_lines, parse_export
from zhero._model.schema.continuations import with_continuation
from zhero._model.schema.idempotency import idempotency_key, idempotency_key_of, salted
from zhero._model.schema.ids import JobId
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import JobRecord
from zhero._model.schema.values import Header, JobState, Run
from zhero._runtime.executor.children.protocol import RunOptions, pack_run, unpack_run
from zhero._runtime.executor.context import RunningJob
from zhero._runtime.executor.handlers import TaskSource

JOB = JobId(7)
HEADER = salted(Header("charge", key="order-7", carried=with_continuation((), "2"), call_id=2**63 - 1), 1)
KEY = idempotency_key(JOB, HEADER)


def test_formula_does_not_change() -> None:
    assert KEY.hex() == "178fcbba1b4010aa934c15f1cacad037"


def test_trace_headers_and_options_do_not_count() -> None:
    assert idempotency_key(JOB, replace(HEADER, priority=3, carried=(("trace", "1"), *HEADER.carried))) == KEY


def test_child_process_computes_the_key_of_its_node() -> None:
    running = RunningJob(Run(JOB, HEADER, NO_PARAMS, 1, 1, 0, 0), None)
    message = pack_run(running, TaskSource("shop", "", "charge", "charge"), RunOptions(100, False, True))
    assert idempotency_key_of(unpack_run(message)[0].run) == KEY


def test_export_keeps_the_key() -> None:
    record = JobRecord(JOB, HEADER, NO_PARAMS, 1_000, JobState.READY)
    lines = export_lines(Contents(1_000, jobs={JOB: ExportedJob(record, None)}), lambda *_: None)
    assert idempotency_key(JOB, parse_export(lines, "jobs.jsonl", lambda *_: None).jobs[JOB].record.header) == KEY
