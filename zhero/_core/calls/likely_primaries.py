"""A guess at the primary of a job, which saves most lookups in a large cluster from asking every member.

All ids that one process creates have the same *origin*, and a process enqueues through one node. Its jobs are therefore
in the shard of that node, or in the delayed shard. The answer to a lookup shows which node that is.

A guess can only find a job. If it fails, the lookup asks all members, and `absence.py` decides as usual.
"""

from collections import OrderedDict

from zhero._model.schema.ids import JobId, is_derived, origin_of
from zhero._model.schema.members import Incarnation

from ..failover.owner import Ownership
from ..membership.member_list import MemberList

ORIGINS_MAX_COUNT = 10_000
"""The number of enqueueing processes whose node is remembered. The one that was found least recently is dropped."""


class LikelyPrimaries:
    """Remembers which member has answered for the jobs of each enqueueing process."""

    def __init__(self, member_list: MemberList, ownership: Ownership) -> None:
        self._ownership = ownership
        self._members = member_list
        self._by_origin: OrderedDict[int, Incarnation] = OrderedDict()

    def guess(self, job: JobId) -> list[Incarnation]:
        """Return the other members to ask first. The list is empty if it is better to ask all of them at once."""
        # In a small cluster, the saved frames are not worth the round trip of a wrong guess.
        if not self._members.is_large:
            return []
        owner = self._ownership.owner
        guesses = [owner] if is_derived(job) else [self._by_origin.get(origin_of(job)), owner]
        members = [None if guess is None else self._members.get(guess) for guess in dict.fromkeys(guesses)]
        others = [member for member in members if member is not self._members.local]
        prompt = [member.incarnation for member in others if member is not None and member.is_responsive]
        return prompt if len(prompt) == len(others) else []

    def record(self, job: JobId, primary: Incarnation) -> None:
        """Remember the member that has answered for a job."""
        if is_derived(job) or not self._members.is_large:
            return
        known = self._by_origin.pop(origin_of(job), primary)
        # The owner is asked in any case, so it does not displace the node of the process.
        keeps_known = primary == self._ownership.owner and known in self._members
        self._by_origin[origin_of(job)] = known if keeps_known else primary
        if len(self._by_origin) > ORIGINS_MAX_COUNT:
            self._by_origin.popitem(last=False)
