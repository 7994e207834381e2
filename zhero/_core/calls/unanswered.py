"""How a client repeats an enqueue call that a node has received and has not answered.

Any node can store a plain job, and a second node would store it again. So the client first asks another node to look
the job up. That lookup waits until the first node has either answered it or has departed, and until failover has moved
the first node's jobs. If no member's own shard has the job then, the client sends the call to the owner, which
recognizes the calls that it has seen before.

One copy is out of reach: a job that was only in the journal of a dead node runs again if that journal is opened later.
For that reason the owner refuses to store an at-most-once job from such a call.
"""

from dataclasses import replace

from zhero._model.rules.merged_enqueues import not_accepted, shorten_delay
from zhero._model.schema.members import Incarnation
from zhero._model.schema.requests import Accepted, ActionResult, Answer, AwaitResult, Enqueue, Refusal, Refused


def is_repeatable(call: Enqueue) -> bool:
    """Return whether every node forwards the call to the owner, so that a repetition needs no lookup."""
    return call.keyed or call.is_resent


def lookup_for(call: Enqueue, node: Incarnation) -> AwaitResult:
    """Return the call that finds out whether `node` has stored the jobs. A node stores all jobs of a call or none."""
    return AwaitResult(call.jobs[0][0], if_finished=True, sent_to=node)


def after_lookup(call: Enqueue, found: Answer, waited_ms: int) -> Accepted | Enqueue | None:
    """Return the answer to the call, or the call to send next, or None if the lookup has left the outcome unknown.

    Args:
        waited_ms: The time since the call was first sent.
    """
    if type(found) is ActionResult and found.done:
        return Accepted([job for job, _ in call.jobs])
    if type(found) is ActionResult or (type(found) is Refused and found.reason is Refusal.UNKNOWN_JOB):
        return replace(shorten_delay(call, waited_ms) if call.delay_ms else call, is_resent=True, is_in_doubt=True)
    return None


def correct_refusal(call: Enqueue, answer: Answer) -> Answer:
    """Return the answer to a repeated call. A refusal becomes uncertain, because the first call may have had effect."""
    is_uncertain = type(answer) is Refused and answer.reason not in (Refusal.ALREADY_QUEUED, Refusal.NOT_ACCEPTED)
    return not_accepted(call.jobs[0][0]) if is_uncertain else answer
