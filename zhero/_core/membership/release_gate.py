"""The refusal of nodes and clients that run an unsupported release of zhero, which are called *outdated*.

All membership messages, and all messages from non-members, pass this gate first. An outdated node therefore never
becomes a member, and the rest of the core deals with one protocol version.

- An outdated client or node that contacts this node gets `Rejected`, with the upgrade path as the reason.
- Gossip about a live outdated node, which a member with the previous release can admit, is reported and ignored.
- A node with the previous release is outdated too, once this node stores a job that `needs_current`.
- If this node learns of a live outdated node before it has joined, it gives up joining, and the runtime stops it.

A starting node stops because it could only found a second cluster, which would run every schedule again. It has
accepted no job yet, and its journal keeps the earlier ones. A member continues, because one outdated process must not
stop a running cluster.
"""

from collections.abc import Callable
from dataclasses import replace

from zhero._model.rules.releases import UNSUPPORTED_RELEASE, is_current, is_supported, why_refused
from zhero._model.rules.validation import is_valid_member_update
from zhero._model.schema.events import PeerMisbehaved, PeerOutdated
from zhero._model.schema.gossip import MemberUpdates, SyncMembers
from zhero._model.schema.limits import MEMBERS_MAX_COUNT
from zhero._model.schema.members import Incarnation, MemberInfo, MemberState, MemberUpdate
from zhero._model.schema.messages import Message, Rejected
from zhero._model.schema.requests import Hello

from ..effects.buffer import EffectBuffer
from .joining import Joining
from .member_list import MemberList


class ReleaseGate:
    """Keeps the messages from and about outdated processes away from the rest of the core.

    Attributes:
        has_new_formats: Returns whether this node stores a job of which the previous release would lose a part.
    """

    def __init__(self, member_list: MemberList, joining: Joining, effects: EffectBuffer) -> None:
        self.has_new_formats: Callable[[], bool] = bool
        self._member_list = member_list
        self._joining = joining
        self._effects = effects
        self._outdated: dict[Incarnation, str] = {}  # the nodes that have been reported, with their versions

    def screen(self, sender: Incarnation, messages: list[Message]) -> list[Message]:
        """Return the messages from a non-member that this node may handle, which are none if the sender is outdated."""
        if any(isinstance(message, Hello) and not is_supported(message.release) for message in messages):
            self._effects.emit(PeerMisbehaved(sender, f"the client runs {UNSUPPORTED_RELEASE}"))
            self._effects.send(sender, Rejected(f"the client runs {UNSUPPORTED_RELEASE}"))
            return []
        passed = self.screen_gossip(messages)
        if sender not in self._outdated:
            return passed
        if any(isinstance(message, SyncMembers) for message in messages):
            self._effects.send(sender, Rejected(f"your node runs {why_refused(self._outdated[sender])}"))
        return []

    def screen_gossip(self, messages: list[Message]) -> list[Message]:
        """Return the messages without their updates about outdated nodes. A member itself is never refused."""
        return [
            replace(message, updates=self._refuse_outdated(message.updates))
            if isinstance(message, SyncMembers | MemberUpdates)
            and any(map(self._is_live_and_outdated, message.updates))
            else message
            for message in messages
        ]

    def _refuse_outdated(self, updates: list[MemberUpdate]) -> list[MemberUpdate]:
        """Report the live outdated nodes in `updates`, and return the other updates."""
        if not self._joining.is_member:
            self._joining.give_up([update.member.endpoint for update in updates if is_valid_member_update(update)])
        for update in filter(self._is_live_and_outdated, updates):
            self._report(update.member)
        return [update for update in updates if not self._is_live_and_outdated(update)]

    def _report(self, member: MemberInfo) -> None:
        if member.incarnation not in self._outdated:
            self._outdated[member.incarnation] = member.version
            if len(self._outdated) > MEMBERS_MAX_COUNT:
                del self._outdated[next(iter(self._outdated))]
            self._effects.emit(PeerOutdated(member, is_fatal=not self._joining.is_member))

    def _is_live_and_outdated(self, update: MemberUpdate) -> bool:
        # A node that has died or left is history, which a cluster remembers for some time after an upgrade.
        if update.state not in (MemberState.ALIVE, MemberState.SUSPECT) or is_current(update.member.version):
            return False
        is_lossy = update.member.incarnation not in self._member_list and self.has_new_formats()
        # An invalid update passes, because its handler rejects and reports it.
        return (is_lossy or not is_supported(update.member.version)) and is_valid_member_update(update)
