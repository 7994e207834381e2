"""Which members announce a *verdict*: that another member is suspected, or dead.

Every member monitors every other, so all of them reach a verdict at about the same time. If each one announced it, a
death would cost messages in proportion to the square of the members. Instead, the members take turns, oldest first, and
a member skips its turn if `ANNOUNCER_COUNT` others have reported the verdict by then.

A node applies its own verdict at once; only the announcement waits. No member is indispensable: if the oldest members
are gone or disagree, the younger ones announce a little later.
"""

from __future__ import annotations

from dataclasses import field

from zhero._model.schema.gossip import MemberUpdates
from zhero._model.schema.limits import Profile
from zhero._model.schema.members import Incarnation, MemberState, MemberUpdate
from zhero._model.schema.timestamps import earliest
from zhero._system.lazy_dataclass import dataclass

from ..effects.buffer import EffectBuffer
from .member_list import MemberList

ANNOUNCER_COUNT = 3
"""The number of members that announce a verdict. It is enough for a suspicion and both of its confirmations."""
TURNS_PER_PING = 50
"""The number of turns within `Profile.ping_ms`. If messages take longer than a turn, some more members announce."""


@dataclass(slots=True)
class _Verdict:
    """The other members that have reported a verdict, and this node's announcement of it, if one is scheduled."""

    reporters: set[Incarnation] = field(default_factory=set[Incarnation])
    update: MemberUpdate | None = None
    announce_at_ms: int | None = None


class Verdicts:
    """Announces this node's verdicts to all members, unless enough other members have done so."""

    def __init__(self, member_list: MemberList, profile: Profile, effects: EffectBuffer) -> None:
        self._member_list = member_list
        self._effects = effects
        self._turn_ms = profile.ping_ms // TURNS_PER_PING
        self._verdicts: dict[tuple[Incarnation, MemberState], _Verdict] = {}

    def record_report(self, reporter: Incarnation, subject: Incarnation, state: MemberState) -> None:
        """Count another member's report that `subject` is suspected or dead."""
        if subject in self._member_list or (subject, state) in self._verdicts:
            reporters = self._verdicts.setdefault((subject, state), _Verdict()).reporters
            if len(reporters) < ANNOUNCER_COUNT:
                reporters.add(reporter)

    def announce(self, update: MemberUpdate, now_ms: int) -> None:
        """Announce this node's own verdict now, or when it is this node's turn."""
        local = self._member_list.local
        older_count = sum(
            member.state is MemberState.ALIVE and member.is_older_than(local) for member in self._member_list.peers
        )
        verdict = self._verdicts.setdefault((update.member.incarnation, update.state), _Verdict())
        verdict.update = update
        verdict.announce_at_ms = now_ms + max(0, older_count + 1 - ANNOUNCER_COUNT) * self._turn_ms
        self.tick(now_ms)

    def withdraw_suspicion(self, subject: Incarnation) -> None:
        self._verdicts.pop((subject, MemberState.SUSPECT), None)

    def forget(self, subject: Incarnation) -> None:
        """Drop the verdicts about a removed member, except for a death that this node has yet to announce."""
        self.withdraw_suspicion(subject)
        verdict = self._verdicts.get((subject, MemberState.DEAD))
        if verdict is not None and verdict.update is None:
            del self._verdicts[subject, MemberState.DEAD]

    def tick(self, now_ms: int) -> None:
        """Send the announcements whose turn has come."""
        updates: list[MemberUpdate] = []
        for key, verdict in list(self._verdicts.items()):
            if verdict.update is not None and verdict.announce_at_ms is not None and verdict.announce_at_ms <= now_ms:
                del self._verdicts[key]
                if len(verdict.reporters) < ANNOUNCER_COUNT:
                    updates.append(verdict.update)
        for member in self._member_list.others if updates else ():
            # A suspect is notified separately, together with the sender's own entry.
            if about_others := [update for update in updates if update.member.incarnation != member.incarnation]:
                self._effects.send(member.incarnation, MemberUpdates(about_others))

    def deadline_ms(self) -> int | None:
        return earliest(*[verdict.announce_at_ms for verdict in self._verdicts.values()])
