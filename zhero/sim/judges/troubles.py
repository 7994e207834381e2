"""Records the faults of a simulation, and decides which of them exempt a repeated run, a wrong reply or a lost job.

Only real faults are exemptions: a process that was killed, stalled or declared dead, and a route that was cut. Joins,
graceful shutdowns, slow task code, broken connections and briefly blocked loops are not. One special case is exempt: a
node that restarts while the loops of all other nodes are blocked works alone.

Losing a job requires more than one fault. A death is *repaired* once the dead node's jobs have all their replicas
again. If each fault is repaired before the next one, no job may be lost. For each death, this module therefore records
how many deaths were unrepaired and whether any other fault was active.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from ...core.limits import SOLO_AFTER_MS
from ...core.schema.effects import Emit
from ...core.schema.facts import Degraded, JournalLate, OwnerChanged, PeerDied, PeerJoined, PeerLeft, TakeoverCompleted
from ...core.schema.values import Incarnation, JobId, NodeId
from ..processes.node import Node
from ..story import Step
from ..surroundings.network import Network
from .remains import Remains

MENDS_US = 8_000_000
"""How long new replicas may remain incomplete after a death is detected or another fault ends."""
_FINDS_US = 3_000_000  # the maximum time that a starting node needs to find its peers
_LONG_AGO_US = -(1 << 60)
_NEVER_US = 1 << 60


@dataclass(slots=True)
class Death:
    """The exit of a process, whether killed or graceful.

    Attributes:
        known_us: The last time that a peer detected the exit.
        unrepaired_count: The number of unrepaired deaths at that time, including this one.
        established_peers_count: The number of peers that had known the process long enough to hold their replicas. A
            node without seeds, or whose loop was blocked at startup, works alone until peers find it.
        had_other_fault: Whether another fault was active.
        was_alone: Whether this was the only process, counting those killed at the same time.
    """

    node: Node
    at_us: int
    known_us: int
    open: int = 1
    others: int = 0
    else_wrong: bool = False
    alone: bool = False


class Troubles:
    """The faults that have occurred in one simulation."""

    def __init__(self, network: Network, remains: Remains) -> None:
        self.remains = remains
        self.processes: list[Node] = []
        self._two_owners_us = _LONG_AGO_US
        self._owners_count = 0
        self._ways = network.ways
        self._deaths: dict[Incarnation, Death] = {}
        self._given_up_us: dict[NodeId, int] = {}
        self._met_us: dict[tuple[Node, NodeId, int], int] = {}  # (node, peer id, peer boot) -> time of the last join
        self._degraded: dict[Node, int] = {}  # node -> number of under-replicated jobs
        self._whole_us: dict[Node, int] = {}  # node -> the last time that this number changed

    def register(self, node: Node) -> None:
        """Start tracking a new process."""
        self.processes.append(node)

    def after(self, node: Node, step: Step) -> None:
        """Record the membership, failover and journal events of a step."""
        for effect in step.effects:
            if not isinstance(effect, Emit):
                continue
            fact = effect.event
            if isinstance(fact, (PeerDied, PeerLeft)):
                life = fact.member.incarnation
                if isinstance(fact, PeerDied):
                    self._given_up_us[life.node] = step.at_us
                    self._met_us.pop((node, life.node, life.boot), None)  # until the peer learns of this and rejoins
                if life in self._deaths:
                    self._deaths[life].known_us = step.at_us
            elif isinstance(fact, OwnerChanged):
                before, self._owners_count = self._owners_count, self.owners_count()
                if max(before, self._owners_count) > 1:
                    self._two_owners_us = step.at_us
            elif isinstance(fact, PeerJoined):
                self._met_us[node, fact.member.incarnation.node, fact.member.incarnation.boot] = step.at_us
            elif isinstance(fact, Degraded):
                self._degraded[node] = fact.jobs
                self._whole_us[node] = step.at_us
            elif isinstance(fact, TakeoverCompleted):
                self.remains.took_over_us = step.at_us
            elif isinstance(fact, JournalLate):
                spans = self.remains.late.setdefault(node.place, [])
                spans.append((spans.pop()[0] if fact.is_over else step.at_us, step.at_us))

    def on_end(self, node: Node, at_us: int) -> None:
        """Record the exit of a process, and the other faults that were active at that time."""
        if node.notes.late_us:
            self.remains.lose(node.place, at_us, node.notes.late_us)
        if self._owners_count > 1:
            self._two_owners_us = at_us
            self._owners_count = self.owners_count()
        if node in self.remains.clean:
            struck = [one for one in self.remains.clean if not one.is_over or one.ended_us == at_us]
            self._deaths[node.life] = Death(node, at_us, at_us, others=1, alone=struck in ([], [node]))
            return
        others = [other for other in self.processes if not other.is_over]
        twins = any(other.life.node == node.life.node for other in others)
        death = self._deaths[node.life] = Death(node, at_us, at_us)
        death.open = sum(self._is_open(one, at_us) for one in self._deaths.values())
        # A graceful shutdown that finished in time needs no repair: the node handed off its shards, and its replicas
        # exist elsewhere.
        death.open -= not (node.was_killed or node.notes.abandoned or node.notes.hurried)
        death.others = sum(
            other.engine.has_joined and at_us - max(other.began_us, self.met_us(node, other)) > MENDS_US
            for other in others
        )
        death.else_wrong = (
            twins
            or bool(self._ways.cuts)
            or any(at_us - healed_us < MENDS_US for healed_us in self._ways.healed_us.values())
            or any(self._was_held_up(other, at_us - MENDS_US) for other in [*others, node])
            or any(self._degraded.values())
            or any(at_us - whole_us < MENDS_US for whole_us in self._whole_us.values())
        )

    def begin_blackout(self, at_us: int) -> bool:
        """Record that all processes are about to be killed, and return whether no other fault is active."""
        since_us = at_us - MENDS_US
        living = [node for node in self.processes if not node.is_over]
        clean = (
            self.remains.everywhere
            and self.two_owners_us < since_us
            and self.owners_count() == 1
            and all(node.engine.has_joined and node.began_us < since_us and not node.notes.leaving for node in living)
            and not self.any(since_us)
            and not self.remains.lost_since(since_us)
            and not any(self._degraded.get(node) or node.notes.late_us for node in living)
            and not any(self._whole_us.get(node, _LONG_AGO_US) >= since_us for node in living)
            and not any(self._is_open(death, at_us) for death in self._deaths.values())
        )
        self.remains.blackouts_us.append(at_us)
        if clean:
            self.remains.clean.update(living)
        return clean

    def only_blackouts(self, since_us: int) -> bool:
        """Return whether clean blackouts are the only faults since `since_us`."""
        remains = self.remains
        if not remains.everywhere or remains.lost_since(since_us) or self.two_owners_us >= since_us:
            return False
        return not self.excuse((node for node in self.processes if node not in remains.clean), since_us) and not any(
            node.loop.troubled_us > max(since_us, node.began_us) for node in remains.clean
        )

    def _is_open(self, death: Death, at_us: int) -> bool:
        """Return whether the dead node's jobs may still be under-replicated."""
        if at_us - max(death.at_us, death.known_us) < MENDS_US:
            return True
        return any(
            status.member.incarnation == death.node.life
            for other in self.processes
            if not other.is_over
            for status in other.engine.members(other.clock.ms())
        )

    def _was_held_up(self, node: Node, since_us: int) -> bool:
        return node.loop.stands_still or node.loop.troubled_us > max(since_us, node.began_us)

    @property
    def two_owners_us(self) -> int:
        """The last time at which more than one owner existed. This is the current time while they still do."""
        return self._ways.now_us() if self.owners_count() > 1 else self._two_owners_us

    def owners_count(self) -> int:
        """Return the number of live nodes that consider themselves the owner."""
        return sum(not node.is_over and node.engine.shards.delayed is not None for node in self.processes)

    def knows_home(self, node: Node, job: JobId, since_us: int) -> bool:
        """Return whether the node has known all primaries of a job since `since_us`.

        A node does not query peers that it meets after the call. No node knows the primary if it shut down, leaving the
        job in its journal, before any of the live nodes had met it.
        """
        known = {status.member.incarnation for status in node.engine.members(node.clock.ms())}
        homes = [one for one in self.processes if one.engine.shards.find_job(job) is not None]
        here = [one for one in self.processes if not one.is_over]
        if any(one.notes.left and all(self.met_us(it, one) == _NEVER_US for it in here) for one in homes):
            return False
        homes = [one for one in homes if one in here]
        return all(home is node or (home.life in known and self.met_us(node, home) <= since_us) for home in homes)

    def met_us(self, node: Node, other: Node) -> int:
        """Return the last time that `node` saw `other` join, or the far future if it never did."""
        return self._met_us.get((node, other.life.node, other.life.boot), _NEVER_US)

    # --- exemptions ---------------------------------------------------------------------------------------------------

    def excuse(self, nodes: Iterable[Node], since_us: int) -> str:
        """Describe a fault that affected one of the nodes since `since_us`, or return an empty string."""
        for node in nodes:
            why = self._excuse(node, since_us)
            if why:
                return f"{node.place} {why}"
        return ""

    def _excuse(self, node: Node, since_us: int) -> str:
        if node.is_over and node.was_killed and node.ended_us >= since_us:
            return "was killed"
        if node.lost_its_disk and (not node.is_over or node.ended_us >= since_us):
            return "has lost its disk"
        if self._was_held_up(node, since_us):
            return "was stalled"
        if self._given_up_us.get(node.life.node, _LONG_AGO_US) >= since_us and not self._was_over(node):
            return "was declared dead"
        if node.began_us >= since_us and self._found_nobody(node):
            return "restarted and got no reply from any peer"
        for source, target in [*self._ways.cuts, *self._ways.healed_us]:
            if node.place in (source, target) and self._ways.last_cut_us(source, target) >= since_us:
                return "was cut off"
        return ""

    def _found_nobody(self, node: Node) -> bool:
        """Return whether the node started to work alone because all other loops were stalled while it waited."""
        others = [one for one in self.processes if one.began_us < node.began_us < (one.ended_us or _NEVER_US)]
        from_us, until_us = node.began_us + _FINDS_US, node.began_us + 1000 * SOLO_AFTER_MS
        return bool(others) and not any(one.loop.answers(from_us, until_us) for one in others)

    def _was_over(self, node: Node) -> bool:
        """Return whether the process had already exited when it was declared dead."""
        return node.is_over and node.ended_us <= self._given_up_us[node.life.node]

    def any(self, since_us: int) -> str:
        """Describe a fault that affected any process since `since_us`, or return an empty string."""
        return self.excuse(self.processes, since_us)

    def explains_two_owners(self, since_us: int) -> bool:
        """Return whether two owners are legitimate: a fault has occurred, or two nodes had not met by `since_us`."""
        living = [one for one in self.processes if not one.is_over]
        strangers = any(self.met_us(one, other) >= since_us for one in living for other in living if one is not other)
        return strangers or bool(self.any(_LONG_AGO_US + 1))

    @property
    def ended(self) -> bool:
        """Whether any process has exited or has completed a graceful shutdown."""
        return bool(self._deaths) or any(one.notes.left for one in self.processes)

    def only_mended_deaths(self, node: Node, since_us: int) -> bool:
        """Return whether the only faults since `since_us` are deaths of other nodes, each repaired before the next."""
        living = [one for one in self.processes if not one.is_over]
        return (
            node in living
            and not self.excuse(living, since_us)
            and self.two_owners_us < since_us
            and all(
                death.open == 1 and death.others > 0 and not death.else_wrong
                for death in self._deaths.values()
                if death.at_us >= since_us
            )
        )

    def last_us(self) -> int:
        """Return the last time that a process exited or was declared dead."""
        return max(
            [*self._given_up_us.values(), *(death.at_us for death in self._deaths.values())], default=_LONG_AGO_US
        )

    def may_be_lost(self, backups: int, since_us: int) -> bool:
        """Return whether a job accepted at `since_us` with this many backups may legitimately be lost."""
        return any(
            death.at_us >= since_us and (death.open > backups or not death.others or death.else_wrong or death.alone)
            for death in self._deaths.values()
        )
