"""The messages between a node and a child process.

A frame has two lengths, a small msgpack array and a *payload* of raw bytes. The payload is outside the array, so that
large arguments and results are not copied again for encoding.

    direction       array                                                      payload
    node -> child   "program", index (once, first)                             `Program`
                    "run", the fields of the job and of its task's source      arguments
                    "begin" or "skip" (the reply to "ready")
                    "interrupt", reason
                    "reply", number, error or ""                               `Answer`, if the request was "call";
                                                                               for "save", "yield" if the node stops;
                                                                               for "wait", `WaitReply`
                    "exit"
    child -> node   "ready" (the task is imported and the start hooks have run)
                    "returned", `Usage`, nil or [kind, message]                result
                    "raised", `Usage`, the fields of `Raised`
                    "progress", done, total, text
                    "output", the kept count, whether it is truncated          further parts
                    "timeout", milliseconds from now
                    "log", whether it belongs to the current job               log record
                    "line", the path of a rotating log file                    formatted log record
                    "save", number, offset or nil                              checkpoint
                    "wait", number, `WaitRequest` or nil
                    "call", number                                             `Call`
                    "relay", number                                            data for the node's framework
                    "abandon", number (the reply is no longer needed)

A child calls the task only after "begin". Until the node has sent that message, it is certain that the task's code has
not begun, whatever happens to the child. A result also counts as "ready" for a job that is already waiting, if the
child has run the job's task before. The "run" message then includes the "begin".

The protocol does not use the standard streams, so a job's output appears wherever the node's output does.
"""

import io
import struct
from collections.abc import Iterator
from typing import Any, NamedTuple, cast

from msgpack import unpackb

from zhero._model.codec.records import pack_row, packer
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import MIB, STEP_RECORD_MAX_BYTES
from zhero._model.schema.requests import Answer, Call
from zhero._model.schema.values import SUCCEEDED, Failure, Header, Outcome, Run, Status
from zhero._model.schema.workflows import StepSpec

from ..context import RunningJob, StepSettings
from ..handlers import TaskSource
from ..results import CallResult, Raised

_LENGTHS = struct.Struct(">IQ")
_LONGEST_ARRAY_BYTES = STEP_RECORD_MAX_BYTES + MIB
"""A length above this value shows that a job has written to the connection's descriptor."""

pack_call, unpack_call = packer(Call, "Call")
pack_answer, unpack_answer = packer(Answer, "Answer")


class Message(NamedTuple):
    """One message. The first of the fields is its type."""

    fields: list[Any]
    payload: bytes = b""

    def head(self) -> bytes:
        """Encode the part of the frame that precedes the payload."""
        array = pack_row(self.fields)
        return _LENGTHS.pack(len(array), len(self.payload)) + array


class Usage(NamedTuple):
    """The resources that a child process has used.

    Attributes:
        initial_bytes: The resident memory before its first job.
        current_bytes: The resident memory after its latest job, or 0 if the node has not asked for it.
        has_blocked: Whether the latest job has spent much of its time waiting, for example for a socket.
    """

    initial_bytes: int = 0
    current_bytes: int = 0
    has_blocked: bool = False


class RunOptions(NamedTuple):
    """The settings that a child needs for a job, apart from the job itself.

    Attributes:
        measures_memory: Whether the node needs `Usage.current_bytes`.
        has_begun: Whether the child calls the task without asking the node.
    """

    result_max_bytes: int
    measures_memory: bool
    has_begun: bool


class FrameReader:
    """A parser that turns a stream of bytes into messages. Its work for each call is proportional to the new bytes."""

    def __init__(self) -> None:
        self._buffer = io.BytesIO()  # grows in place, and `getvalue` does not copy
        self._lengths: tuple[int, int] | None = None
        self._fields: list[Any] | None = None

    def feed(self, data: bytes) -> Iterator[Message]:
        """Yield the messages that `data` completes.

        Raises:
            ValueError: The stream is malformed.
        """
        rest = memoryview(data)
        if self._lengths is None and len(data) > _LENGTHS.size and not self._buffer.tell():
            array_bytes, payload_bytes = _LENGTHS.unpack_from(data)
            array_end = _LENGTHS.size + array_bytes
            if array_end + payload_bytes == len(data):  # the usual case: exactly one message
                yield Message(list(unpackb(rest[_LENGTHS.size : array_end])), data[array_end:])
                return
        while True:
            part_bytes = _LENGTHS.size if self._lengths is None else self._lengths[self._fields is not None]
            rest = rest[self._buffer.write(rest[: part_bytes - self._buffer.tell()]) :]
            if self._buffer.tell() < part_bytes:
                return
            part, self._buffer = self._buffer.getvalue(), io.BytesIO()
            if self._lengths is None:
                self._lengths = cast("tuple[int, int]", _LENGTHS.unpack(part))
                if self._lengths[0] > _LONGEST_ARRAY_BYTES:
                    raise ValueError("the message is too large")
            elif self._fields is None:
                self._fields = list(unpackb(part))
            else:
                message, self._lengths, self._fields = Message(self._fields, part), None, None
                yield message


def pack_run(running: RunningJob, source: TaskSource, run_options: RunOptions) -> Message:
    """Build the message that gives a job to a child."""
    run = running.run
    step = run.header.step and (run.header.step.flow.to_bytes(16), run.header.step.number)
    header = (run.header.task, run.header.key, run.header.carried, step, run.header.call_id)
    counters = (run.attempt, run.tries, run.epoch, run.enqueued_at_ms, run.number)
    options = (running.zone, running.sensitive, running.is_last_attempt, running.step_settings())
    location = (source.module, source.path, source.attribute, source.finder)
    fields = ["run", run.job.to_bytes(16), header, counters, run.checkpoint, options, location, run_options]
    return Message(fields, run.params)


def unpack_run(message: Message) -> tuple[RunningJob, TaskSource, RunOptions]:
    """Return the arguments of the `pack_run` call that built the message."""
    _, job, (task, key, headers, step, call_id), counters, checkpoint, options, location, run_options = message.fields
    attempt, tries, epoch, enqueued_at_ms, number = counters
    zone, sensitive, is_last_attempt, step_settings = options
    module, path, attribute, finder = location
    step = step and StepSpec(JobId(int.from_bytes(step[0])), step[1])
    carried = tuple([(name, value) for name, value in headers])
    header = Header(task, key=key, carried=carried, step=step, call_id=call_id)
    job_id = JobId(int.from_bytes(job))
    run = Run(job_id, header, message.payload, attempt, tries, epoch, enqueued_at_ms, number, checkpoint)
    running = RunningJob(run, None, zone, tuple(sensitive), is_last_attempt)
    running.inherited_step_settings = StepSettings(*step_settings)
    return running, TaskSource(module, path, attribute, task, finder), RunOptions(*run_options)


def pack_result(result: CallResult, usage: Usage) -> Message:
    """Build the message that ends a job."""
    if isinstance(result, Outcome):
        result_error = None if result.failure is None else [result.failure.kind, result.failure.message]
        return Message(["returned", usage, result_error], result.result)
    error = result.failure
    disposition = (result.action, result.status.value, result.delay_ms, result.reported, result.is_signal)
    return Message(["raised", usage, error.kind, error.message, error.traceback, *disposition], result.request)


def unpack_result(message: Message) -> tuple[CallResult, Usage]:
    """Return the arguments of the `pack_result` call that built the message.

    Raises:
        ValueError, TypeError: The message is malformed.
    """
    tag, sizes, *fields = message.fields
    usage = Usage(*sizes)
    if tag == "raised":
        kind, text, traceback, action, status, delay_ms, reported, is_signal = fields
        failure = Failure(kind, text, traceback)
        return Raised(failure, action, Status(status), delay_ms, reported, is_signal, message.payload), usage
    (result_error,) = fields
    if result_error is not None:
        return Outcome(Status.SUCCEEDED, message.payload, Failure(*result_error)), usage
    return SUCCEEDED if message.payload == SUCCEEDED.result else Outcome(Status.SUCCEEDED, message.payload), usage
