"""The failover phases that a shard goes through on one node, and the legal transitions between these phases.

A shard has one primary. On each node it is in exactly one phase, and `TRANSITIONS` lists which phase may follow which.
The protocols in `rejoin.py`, `takeover.py` and `handoff.py` make the transitions, and `Placement.phases` derives the
phases from their state. The common paths are:

    on the primary           on a backup                                    final phases
    RECOVERED -> VERIFYING   LOADING -> FOLLOWING                           MOVED: merged into another shard
    VERIFYING -> SERVING     FOLLOWING -> AGREEING -> ASKING -> MOVED       RETIRED: this node has left
    SERVING -> GIVING        EXPECTING -> AGREEING or RETURNED

The simulator checks the phases after every loop iteration of every node. Failover bugs are of three kinds:

- A transition that is not in the table. Check first whether it is harmless.
- A legal transition at the wrong time. The code that makes it needs another condition.
- A transition that never happens, because two nodes wait for each other. A checker in the simulator detects this.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable
from enum import Enum

from ...errors import Bug
from ..schema.members import ShardId

HISTORY_MAX_COUNT = 12


class Phase(Enum):
    """The failover state of a shard on one node. For example, the node serves, replicates or takes over the shard."""

    ABSENT = "absent"  # this node does not know the shard
    # This node is or was the primary.
    SERVING = "serving"  # normal operation
    RECOVERED = "recovered"  # loaded from the journal; waiting for the former members
    VERIFYING = "verifying"  # querying all members, because one may have taken the shard over
    GIVING = "giving"  # handing the shard off to a successor
    RETIRED = "retired"  # this node has left
    # This node has a replica.
    LOADING = "loading"  # receiving the snapshot
    FOLLOWING = "following"  # the replica is in sync
    EXPECTING = "expecting"  # loaded from the journal; the primary may return
    AGREEING = "agreeing"  # the primary is gone; the backups compare their replicas
    DEFERRING = "deferring"  # another backup was chosen to take over
    ASKING = "asking"  # the recovery query is in progress
    FENCED = "fenced"  # waiting for the old primary's lease to expire, or for the target shard to resume
    RETURNED = "returned"  # the primary has returned and is about to resume
    ABSORBING = "absorbing"  # importing the replica into a local shard, chunk by chunk
    # Neither.
    RECEIVING = "receiving"  # receiving a handoff from the primary, chunk by chunk
    MOVED = "moved"  # merged into another shard


P = Phase
# These phases can follow any replica phase, because a node can receive a replica and learn of the primary's death
# within one loop iteration.
_TAKEOVER_PHASES = {P.AGREEING, P.DEFERRING, P.ASKING, P.FENCED, P.RETURNED, P.ABSORBING}
"""The phases that a shard can be in while a backup is taking it over from a dead primary.

These phases can directly follow any phase in which the node has a replica of the shard.
"""
_TAKEOVER_EXITS = {P.ABSENT, P.FOLLOWING, P.RECEIVING, P.MOVED}
"""The phases that a shard can enter when its takeover ends early.

This happens if the replica is dropped, the primary turns out to be alive, the primary hands the shard off, or another
node takes the shard over.
"""
TRANSITIONS: dict[Phase, set[Phase]] = {
    P.ABSENT: set(Phase) - {P.ABSENT},
    P.SERVING: {P.GIVING, P.VERIFYING, P.RETIRED, P.MOVED},
    P.RECOVERED: {P.VERIFYING, P.SERVING, P.GIVING, P.RETIRED, P.MOVED},
    P.VERIFYING: {P.SERVING, P.GIVING, P.RETIRED, P.MOVED},
    P.GIVING: {P.MOVED, P.SERVING, P.VERIFYING, P.RETIRED},
    P.RETIRED: set(),
    P.LOADING: _TAKEOVER_PHASES | _TAKEOVER_EXITS,
    P.FOLLOWING: _TAKEOVER_PHASES | _TAKEOVER_EXITS | {P.LOADING},
    P.EXPECTING: _TAKEOVER_PHASES | _TAKEOVER_EXITS | {P.LOADING},
    P.AGREEING: _TAKEOVER_PHASES | _TAKEOVER_EXITS,
    P.DEFERRING: _TAKEOVER_PHASES | _TAKEOVER_EXITS,
    P.ASKING: _TAKEOVER_PHASES | _TAKEOVER_EXITS,
    P.FENCED: _TAKEOVER_PHASES | _TAKEOVER_EXITS,  # a node that rejoins repeats its query (seed 100593)
    P.RETURNED: _TAKEOVER_PHASES | _TAKEOVER_EXITS,
    P.ABSORBING: {P.MOVED},
    P.RECEIVING: _TAKEOVER_PHASES | _TAKEOVER_EXITS | {P.LOADING},
    P.MOVED: _TAKEOVER_PHASES | {P.ABSENT, P.LOADING, P.FOLLOWING, P.RECEIVING},
}
"""For each phase of a shard, the phases that may follow it.

Phases are observed once per loop iteration, so one listed transition can stand for several steps.
"""


class PhaseTracker:
    """Tracks the failover phase of each shard on one node, and checks that each phase change is legal.

    The tracker keeps a short history of phases for its error messages.
    """

    def __init__(self) -> None:
        self.phases: dict[ShardId, Phase] = {}
        self._histories: dict[ShardId, deque[str]] = {}

    def observe(self, observed: Iterable[tuple[ShardId, Phase]], moved: Container[ShardId], now_ms: int) -> None:
        """Record the current phase of each shard, and check that each change since the previous call is legal.

        Args:
            moved: The shards that have been merged into other shards.

        Raises:
            Bug: A shard is in two phases, or made a transition that is not in `TRANSITIONS`.
        """
        current: dict[ShardId, Phase] = {}
        for shard_id, phase in observed:
            if shard_id in current:
                raise Bug(
                    f"shard {shard_id} is in two phases, {current[shard_id].value!r} and {phase.value!r}; "
                    f"history: {self.describe_history(shard_id)}"
                )
            current[shard_id] = phase
        previous = self.phases
        if current == previous:
            return
        for shard_id in previous.keys() - current.keys():
            current[shard_id] = P.MOVED if shard_id in moved else P.ABSENT
        self.phases = {shard_id: phase for shard_id, phase in current.items() if phase not in (P.MOVED, P.ABSENT)}
        for shard_id, phase in current.items():
            previous_phase = previous.get(shard_id, P.ABSENT)
            if phase is previous_phase:
                continue
            history = self._histories.setdefault(shard_id, deque(maxlen=HISTORY_MAX_COUNT))
            history.append(f"{phase.value} at {now_ms} ms")
            if phase not in TRANSITIONS[previous_phase]:
                raise Bug(
                    f"illegal transition {previous_phase.value} -> {phase.value} of shard {shard_id}; "
                    f"history: {self.describe_history(shard_id)}"
                )
        for shard_id in self._histories.keys() - self.phases.keys():
            if len(self._histories) > HISTORY_MAX_COUNT * max(1, len(self.phases)):
                del self._histories[shard_id]

    def describe_history(self, shard_id: ShardId) -> str:
        """Return the recent phases of a shard with their start times, as text."""
        return ", then ".join(self._histories.get(shard_id, ())) or "new"
