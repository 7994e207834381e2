"""What a process sends to a zhero 0.2.0 peer in place of a message that does not fit into one frame.

Such a peer cannot fetch payloads. Without a substitute, its caller would wait forever.
"""

from __future__ import annotations

from dataclasses import replace

from ...core.schema.messages import ActiveAssignments, Message, RunsFinished
from ...core.schema.old_releases import OLD_RELEASE_ADVICE, without_oversize_result
from ...core.schema.requests import ClientResponse, JobResult, PeerResponse, Refusal, Refused


def substitute_for(message: Message) -> Message:
    """Return a message that reports an error in place of the large data in `message`, or else `message` itself."""
    match message:
        case (
            ClientResponse(answer=JobResult(children=None) as result)
            | PeerResponse(answer=JobResult(children=None) as result)
        ):
            return replace(message, answer=replace(result, outcome=without_oversize_result(result.outcome)))
        case ClientResponse() | PeerResponse():
            refused = Refused(Refusal.TOO_LARGE, f"the answer is too large to send; {OLD_RELEASE_ADVICE}")
            return replace(message, answer=refused, more=False)
        case RunsFinished():
            reports = [replace(item, outcome=without_oversize_result(item.outcome)) for item in message.reports]
            return replace(message, reports=reports)
        case ActiveAssignments():
            assignments = [
                item
                if item.report is None
                else replace(item, report=replace(item.report, outcome=without_oversize_result(item.report.outcome)))
                for item in message.assignments
            ]
            return replace(message, assignments=assignments)
        case _:
            return message
