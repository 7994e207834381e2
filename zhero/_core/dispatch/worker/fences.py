"""The shards whose old primary may no longer assign jobs to this worker."""

from zhero._model.schema.members import Incarnation, ShardId

from ...membership.member_list import MemberList

FENCED_MAX_COUNT = 10_000
"""The maximum number of shards that a worker remembers as *fenced*.

A shard is fenced while another node takes it over. The worker rejects new jobs from the shard's old primary. The oldest
is forgotten first.
"""


class Fences:
    """For each fenced shard, the member that is taking it over."""

    def __init__(self, member_list: MemberList) -> None:
        self._member_list = member_list
        self._requesters: dict[ShardId, Incarnation] = {}

    def __contains__(self, shard_id: ShardId) -> bool:
        return shard_id in self._requesters

    def requester_of(self, shard_id: ShardId) -> Incarnation | None:
        """Return the member whose recovery query for a shard this node has answered last, or None."""
        return self._requesters.get(shard_id)

    def add(self, shard_id: ShardId, requester: Incarnation) -> None:
        self._requesters[shard_id] = requester
        if len(self._requesters) > FENCED_MAX_COUNT:
            del self._requesters[next(iter(self._requesters))]

    def remove(self, shard_id: ShardId, requester: Incarnation) -> None:
        """Lift the fence of a shard, unless another node has requested it since."""
        current = self._requesters.get(shard_id)
        if current is not None and current.node == requester.node:
            del self._requesters[shard_id]

    def forget_requester(self, member: Incarnation) -> None:
        """Accept jobs from live primaries again, because the unfinished takeovers of `member` are cancelled."""
        for shard_id, requester in list(self._requesters.items()):
            if requester == member and shard_id.primary in self._member_list:
                del self._requesters[shard_id]

    def clear(self) -> None:
        self._requesters.clear()
