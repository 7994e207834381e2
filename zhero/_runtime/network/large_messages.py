"""Find the large payloads of a call, and replace a message that is too large even with references to its payloads.

Without a substitute, a caller would wait forever, and a reliable message would block all messages behind it.
"""

from dataclasses import replace

from zhero._model.codec.compressed import compress
from zhero._model.schema.limits import INLINE_MAX_BYTES, LARGE_BYTES
from zhero._model.schema.members import ShardName
from zhero._model.schema.messages import ActiveAssignments, Message, RunsFinished
from zhero._model.schema.requests import ClientResponse, ClusterStatus, Enqueue, PeerResponse, Refusal, Refused, Stats
from zhero._model.schema.values import RunReport

_TOO_LARGE = Refused(Refusal.TOO_LARGE, "the answer is too large to send")


def substitute_for(message: Message) -> Message:
    """Return a message with the large data of `message` compressed or replaced by an error, or `message` itself."""
    match message:
        case ClientResponse(answer=ClusterStatus() | Stats()):
            return ClientResponse(message.ref, _TOO_LARGE, compressed=compress(message))
        case ClientResponse() | PeerResponse():
            return replace(message, answer=_TOO_LARGE, more=False)
        case RunsFinished():
            return replace(message, reports=[*map(_without_large_result, message.reports)])
        case ActiveAssignments():
            assignments = [
                item if item.report is None else replace(item, report=_without_large_result(item.report))
                for item in message.assignments
            ]
            return replace(message, assignments=assignments)
        case _:
            return message


def _without_large_result(report: RunReport) -> RunReport:
    is_large = len(report.outcome.result) > INLINE_MAX_BYTES
    return report.summarized("too many large results were sent at once") if is_large else report


def large_params(call: Enqueue) -> list[bytes]:
    """Return the encoded arguments in the call that are sent in chunks."""
    values = [params for _, params in call.jobs if len(params) > LARGE_BYTES]
    return values + [step.params for step in call.steps if len(step.params) > LARGE_BYTES] if call.steps else values


def shard_name_of(call: Enqueue) -> ShardName:
    """Return the shard that stores the call's jobs, unless their task has limits or a deduplication rule."""
    return "delayed" if call.delay_ms or call.keyed or call.unique or call.steps else "own"
