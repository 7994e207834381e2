"""What has gone wrong with whom, and when: what excuses a second run, a late answer or a lost job, and what does not.

Only real faults excuse anything: a process that was killed, stood still or was given up by others, a way that was cut.
Joining, leaving, a slow handler, a lost connection and a loop that is late are none; but where the loops of all are
late, who comes back meanwhile works alone.

A loss needs more than that. As long as one thing is wrong at a time, and for no longer than it takes to mend itself,
nothing may be lost: what dies was held by another, and is soon held by one more. So with each death it is noted how
many other deaths were not mended yet, and whether anything else was wrong then; a job whose holders can't all have been
among those has no excuse.

State: deaths; who was last given up when; who was last behind with its copies; when there were two owners.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from ...core.limits import SOLO_AFTER_MS
from ...core.schema.effects import Tell
from ...core.schema.facts import Degraded, JournalLate, OwnerChanged, PeerDied, PeerJoined, PeerLeft, TookOver
from ...core.schema.values import JobId, Life, NodeId
from ..processes.node import Node
from ..story import Step
from ..surroundings.network import Network
from .remains import Remains

MENDS_US = 8_000_000
"""So long after a death is known, or anything else is over, new copies may still be incomplete."""
_FINDS_US = 3_000_000  # who starts hears of others after so long at most
_LONG_AGO_US = -(1 << 60)
_NEVER_US = 1 << 60


@dataclass(slots=True)
class Death:
    """The end of a process, killed or not.

    Attributes:
        known_us: when another last heard of it.
        open: how many deaths, this one included, were not mended then.
        others: how many it had known for so long that they held all that they were to hold. A node that was told of
            nobody works alone until others find it, and so does one whose loop was late at the start.
        else_wrong: something else was wrong.
        alone: there was nobody else, not even one that ended at the same moment.
    """

    node: Node
    at_us: int
    known_us: int
    open: int = 1
    others: int = 0
    else_wrong: bool = False
    alone: bool = False


class Troubles:
    """The troubles of one world."""

    def __init__(self, network: Network, remains: Remains) -> None:
        self.remains = remains
        self.processes: list[Node] = []
        self._two_owners_us = _LONG_AGO_US
        self._owners_count = 0
        self._ways = network.ways
        self._deaths: dict[Life, Death] = {}
        self._given_up_us: dict[NodeId, int] = {}
        self._met_us: dict[tuple[Node, NodeId, int], int] = {}  # who has met which process, the last time
        self._degraded: dict[Node, int] = {}  # jobs with too few copies
        self._whole_us: dict[Node, int] = {}  # when it last had too few

    def register(self, node: Node) -> None:
        """A process begins."""
        self.processes.append(node)

    def after(self, node: Node, step: Step) -> None:
        """Note what this step shows."""
        for effect in step.effects:
            if not isinstance(effect, Tell):
                continue
            fact = effect.fact
            if isinstance(fact, (PeerDied, PeerLeft)):
                life = fact.member.life
                if isinstance(fact, PeerDied):
                    self._given_up_us[life.node] = step.at_us
                    self._met_us.pop((node, life.node, life.boot), None)  # until it hears of that and comes back
                if life in self._deaths:
                    self._deaths[life].known_us = step.at_us
            elif isinstance(fact, OwnerChanged):
                before, self._owners_count = self._owners_count, self.owners_count()
                if max(before, self._owners_count) > 1:
                    self._two_owners_us = step.at_us
            elif isinstance(fact, PeerJoined):
                self._met_us[node, fact.member.life.node, fact.member.life.boot] = step.at_us
            elif isinstance(fact, Degraded):
                self._degraded[node] = fact.jobs
                self._whole_us[node] = step.at_us
            elif isinstance(fact, TookOver):
                self.remains.took_over_us = step.at_us
            elif isinstance(fact, JournalLate):
                spans = self.remains.late.setdefault(node.place, [])
                spans.append((spans.pop()[0] if fact.is_over else step.at_us, step.at_us))

    def on_end(self, node: Node, at_us: int) -> None:
        """A process is over."""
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
        # One that had its time has handed over what it was home of, and another has each copy that it kept.
        death.open -= not (node.was_killed or node.notes.abandoned or node.notes.hurried)
        death.others = sum(
            other.engine.joined and at_us - max(other.began_us, self.met_us(node, other)) > MENDS_US for other in others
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
        """All processes end now. Returns: whether nothing else is wrong."""
        since_us = at_us - MENDS_US
        living = [node for node in self.processes if not node.is_over]
        clean = (
            self.remains.everywhere
            and self.two_owners_us < since_us
            and self.owners_count() == 1
            and all(node.engine.joined and node.began_us < since_us and not node.notes.leaving for node in living)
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
        """Whether nothing has gone wrong since then but clean blackouts."""
        remains = self.remains
        if not remains.everywhere or remains.lost_since(since_us) or self.two_owners_us >= since_us:
            return False
        return not self.excuse((node for node in self.processes if node not in remains.clean), since_us) and not any(
            node.loop.troubled_us > max(since_us, node.began_us) for node in remains.clean
        )

    def _is_open(self, death: Death, at_us: int) -> bool:
        """Whether its jobs may still have too few copies."""
        if at_us - max(death.at_us, death.known_us) < MENDS_US:
            return True
        return any(
            status.member.life == death.node.life
            for other in self.processes
            if not other.is_over
            for status in other.engine.members(other.clock.ms())
        )

    def _was_held_up(self, node: Node, since_us: int) -> bool:
        return node.loop.stands_still or node.loop.troubled_us > max(since_us, node.began_us)

    @property
    def two_owners_us(self) -> int:
        """When there last was more than one: now, as long as they have not met."""
        return self._ways.now_us() if self.owners_count() > 1 else self._two_owners_us

    def owners_count(self) -> int:
        """How many take themselves for the owner."""
        return sum(not node.is_over and node.engine.shards.delayed is not None for node in self.processes)

    def knows_home(self, node: Node, job: JobId, since_us: int) -> bool:
        """Whether a node has known those who are home of a job since then: it does not ask whom it meets later.

        A member may have left the job to its journal before anybody who is here now had met it: then nobody knows it.
        """
        known = {status.member.life for status in node.engine.members(node.clock.ms())}
        homes = [one for one in self.processes if one.engine.shards.holding(job) is not None]
        here = [one for one in self.processes if not one.is_over]
        if any(one.notes.left and all(self.met_us(it, one) == _NEVER_US for it in here) for one in homes):
            return False
        homes = [one for one in homes if one in here]
        return all(home is node or (home.life in known and self.met_us(node, home) <= since_us) for home in homes)

    def met_us(self, node: Node, other: Node) -> int:
        """When that node last met the other one; in the far future if never."""
        return self._met_us.get((node, other.life.node, other.life.boot), _NEVER_US)

    # --- excuses --------------------------------------------------------------------------------------------------

    def excuse(self, nodes: Iterable[Node], since_us: int) -> str:
        """What went wrong with one of them since then; empty: nothing did."""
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
            return "stood still"
        if self._given_up_us.get(node.life.node, _LONG_AGO_US) >= since_us and not self._was_over(node):
            return "was given up"
        if node.began_us >= since_us and self._found_nobody(node):
            return "came back, and nobody answered it"
        for source, target in [*self._ways.cuts, *self._ways.healed_us]:
            if node.place in (source, target) and self._ways.last_cut_us(source, target) >= since_us:
                return "was cut off"
        return ""

    def _found_nobody(self, node: Node) -> bool:
        """Whether it has begun to work alone, as the loops of all others did not turn while it waited for them."""
        others = [one for one in self.processes if one.began_us < node.began_us < (one.ended_us or _NEVER_US)]
        from_us, until_us = node.began_us + _FINDS_US, node.began_us + 1000 * SOLO_AFTER_MS
        return bool(others) and not any(one.loop.answers(from_us, until_us) for one in others)

    def _was_over(self, node: Node) -> bool:
        """Whether it had ended by itself when it was given up."""
        return node.is_over and node.ended_us <= self._given_up_us[node.life.node]

    def any(self, since_us: int) -> str:
        """The same, of anybody."""
        return self.excuse(self.processes, since_us)

    def explains_two_owners(self, since_us: int) -> bool:
        """Whether anything was ever wrong, or some have only met since then, if they have: else there is one owner."""
        living = [one for one in self.processes if not one.is_over]
        strangers = any(self.met_us(one, other) >= since_us for one in living for other in living if one is not other)
        return strangers or bool(self.any(_LONG_AGO_US + 1))

    @property
    def ended(self) -> bool:
        """Whether any process is over, killed or not, or has said farewell."""
        return bool(self._deaths) or any(one.notes.left for one in self.processes)

    def only_mended_deaths(self, node: Node, since_us: int) -> bool:
        """Whether nothing has gone wrong since then but deaths of others, each mended before the next."""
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
        """When a process was last over, or given up."""
        return max(
            [*self._given_up_us.values(), *(death.at_us for death in self._deaths.values())], default=_LONG_AGO_US
        )

    def may_be_lost(self, backups: int, since_us: int) -> bool:
        """Whether a job that was accepted then, with so many copies besides its home, may be lost by now."""
        return any(
            death.at_us >= since_us and (death.open > backups or not death.others or death.else_wrong or death.alone)
            for death in self._deaths.values()
        )
