"""Leave messages: how a node that stops gracefully informs the members.

A member that misses the leave message would declare the node dead. That happens easily during a deploy, when one node
joins while another leaves. The message therefore names its receivers, and they relay it to all other members.

A process can run for some time after its node has left. It admits no node then, because its member list and its shards
are outdated. It answers every membership request with its leave message.

The message carries the node's *final report*. It lists the assignments that the node never started: those jobs are
queued again without using an attempt, and an at-most-once job is not reported as lost. It also has the results that no
primary had acknowledged, because the shard of such a job may be between two primaries. If its primaries may all be
gone, the node keeps the report in its journal, and passes it on after its restart.
"""

from dataclasses import replace
from typing import NamedTuple

from zhero._model.rules.validation import is_valid_member_update
from zhero._model.schema.effects import SendToEndpoint
from zhero._model.schema.gossip import MemberUpdates
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import MEMBERS_MAX_COUNT
from zhero._model.schema.members import Incarnation, MemberState, MemberUpdate
from zhero._model.schema.messages import AssignJobs, Frame
from zhero._model.schema.records import Interruption
from zhero._model.schema.values import SUMMARY_MAX_BYTES, FinalReport, RunReport

from ..effects.buffer import EffectBuffer
from .link import Link
from .member_list import MemberList
from .shutdown import Stage
from .swim import Swim

UNSTARTED_MAX_COUNT = 1_000
"""The maximum number of unstarted jobs that a leave message lists.

Only the latest are listed. The others count as started unless their return has reached the primary.
"""
RESULTS_MAX_BYTES = 256 * 1024
"""The size of a leave message after which it reports further runs without their results and tracebacks."""
REPORTS_MAX_BYTES = 768 * 1024
"""The maximum size of all reports: about 15,000 runs without results. They can share a frame with 1 MiB of jobs."""
UNSTARTED_KEEP_MS = 10_000
"""How long a node keeps the final report of another node. Their shard may be moving to this node."""


def leaver_of(message: MemberUpdates) -> MemberUpdate | None:
    """Return the update about the node that has left if `message` is a leave message, and otherwise None."""
    update = message.updates[0] if len(message.updates) == 1 else None
    return update if update is not None and update.state is MemberState.LEFT else None


class Departures:
    """Sends this node's leave message, and handles the leave messages of other nodes.

    Attributes:
        restored: The final reports that an earlier process of this node has left in the journal.
    """

    def __init__(self, member_list: MemberList, swim: Swim, link: Link, effects: EffectBuffer) -> None:
        self._member_list = member_list
        self._swim = swim
        self._link = link
        self._effects = effects
        self._message: MemberUpdates | None = None
        self._received: dict[Incarnation, tuple[int, FinalReport]] = {}  # with the expiry time
        self.restored: list[FinalReport] = []

    @property
    def own_report(self) -> FinalReport | None:
        """The final report of an earlier process of this node, or None."""
        node = self._member_list.local.incarnation.node
        return next((report for report in self.restored if report.worker.node == node), None)

    def leave(self, report: FinalReport) -> None:
        """Notify all members that this node has left, and what has become of its last assignments."""
        if self._swim.has_left:
            return
        local, others = self._member_list.local, [member.incarnation for member in self._member_list.others]
        self._swim.has_left, local.state = True, MemberState.LEFT
        self._message = MemberUpdates([local.as_update], others, report.unstarted, report.reports)
        for incarnation in others:
            self._effects.send(incarnation, self._message)

    def notify_new_members(self, updates: list[MemberUpdate]) -> None:
        """Send this node's leave message to the live nodes in `updates` that have not received it."""
        members = self._member_list
        for update in filter(is_valid_member_update, updates):
            info, is_final = update.member, update.state in (MemberState.DEAD, MemberState.LEFT)
            if self._message is not None and not is_final and info.incarnation not in members:
                frame = Frame(members.local.incarnation, info.incarnation, [self._message])
                self._effects.add_effect(SendToEndpoint(info.endpoint, frame))

    def handle_message(self, sender: Incarnation, message: MemberUpdates, now_ms: int) -> None:
        """Handle a leave message from a member, which has left itself or relays the message."""
        update = leaver_of(message)
        incarnation = None if update is None else update.member.incarnation
        if incarnation is not None and incarnation in self._member_list:
            unstarted = message.unstarted[:UNSTARTED_MAX_COUNT]
            if sender == incarnation and self._member_list.local.incarnation in message.notified:
                unstarted += self._undelivered_jobs(sender)
            message = replace(message, reports=_bounded(message.reports))
            if unstarted or message.reports:
                self.keep(FinalReport(incarnation, unstarted, message.reports), now_ms)
            if message.notified:  # Empty in a correction, and in the withdrawal of a join request.
                self._relay(message, incarnation, unstarted[:UNSTARTED_MAX_COUNT])
        self._swim.apply_updates(sender, message.updates, now_ms)

    def _undelivered_jobs(self, worker: Incarnation) -> list[JobId]:
        """Return the jobs whose assignment had not reached a worker when it left."""
        # The frame with the leave message has acknowledged all that the worker had received. Only first attempts are
        # safe: another primary may have an older record, of an attempt that did start.
        messages = [message for message in self._link.unacked_messages(worker) if isinstance(message, AssignJobs)]
        return [run.job for message in messages for run in message.runs if run.attempt == 1]

    def _relay(self, message: MemberUpdates, leaver: Incarnation, unstarted: list[JobId]) -> None:
        notified = {*message.notified[:MEMBERS_MAX_COUNT], leaver}
        missed = [member.incarnation for member in self._member_list.others if member.incarnation not in notified]
        for incarnation in missed:
            self._effects.send(
                incarnation, replace(message, notified=[*message.notified, *missed], unstarted=unstarted)
            )

    def keep(self, report: FinalReport, now_ms: int) -> None:
        """Remember the final report of another node, until a shard with its jobs has had the time to arrive."""
        self._received[report.worker] = now_ms + UNSTARTED_KEEP_MS, report

    def handle_restored(self, sender: Incarnation, report: FinalReport, now_ms: int) -> None:
        """Handle the final report that a member has read from its journal. A member can have only one."""
        if report.worker.node == sender.node:
            self._received = {worker: item for worker, item in self._received.items() if worker.node != sender.node}
            self.keep(final_report(report.worker, report.unstarted, report.reports), now_ms)

    def report_of(self, incarnation: Incarnation) -> FinalReport | None:
        """Return the final report of a process that has left, if this node has it."""
        if incarnation in self._received:
            return self._received[incarnation][1]
        return next((report for report in self.restored if report.worker == incarnation), None)

    def tick(self, now_ms: int) -> None:
        if self._received:
            self._received = {key: item for key, item in self._received.items() if item[0] > now_ms}

    def deadline_ms(self) -> int | None:
        return min(at_ms for at_ms, _ in self._received.values()) if self._received else None


def final_report(worker: Incarnation, unstarted: list[JobId], reports: list[RunReport]) -> FinalReport:
    """Return a final report that fits into a leave message. It keeps the last jobs and the first results."""
    return FinalReport(worker, unstarted[-UNSTARTED_MAX_COUNT:], _bounded(reports))


def _bounded(reports: list[RunReport]) -> list[RunReport]:
    """Return the reports that fit into a leave message."""
    kept, used_bytes = list[RunReport](), 0
    for report in reports:
        size = report.outcome.size
        # Without any report, the job would run again.
        fits = size <= SUMMARY_MAX_BYTES or used_bytes + size <= RESULTS_MAX_BYTES
        item = report if fits else report.summarized("its node stopped before it could be sent")
        used_bytes += 50 + item.outcome.size
        if used_bytes > REPORTS_MAX_BYTES:
            break
        kept.append(item)
    return kept


# --- fates ------------------------------------------------------------------------------------------------------------
# What has become of the worker of an attempt that has ended without a report.

_CAUSE_BY_FINAL_STATE: dict[MemberState | None, Interruption] = {
    MemberState.LEFT: Interruption.STOPPED,
    MemberState.DEAD: Interruption.DIED,
}


class Fate(NamedTuple):
    """The fate of a worker.

    Attributes:
        cause: Why the worker would not report an attempt.
        name: The worker's name, or an empty string if it is not known.
        is_gone: Whether the worker has died or left.
    """

    cause: Interruption
    name: str
    is_gone: bool


def fate_of(members: MemberList, worker: Incarnation | None) -> Fate:
    if worker is None:
        return Fate(Interruption.LOST, "", is_gone=False)
    if (member := members.get(worker)) is None:
        departed = members.departed.get(worker)  # An earlier process of this node is not among them.
        cause = _CAUSE_BY_FINAL_STATE.get(members.final_state(worker), Interruption.LOST)
        return Fate(
            cause,
            "" if departed is None else departed.info.name,
            is_gone=departed is not None or not members.has_process(worker),
        )
    has_left = member is members.local and members.shutdown.stage is Stage.LEFT
    return Fate(
        Interruption.STOPPED if has_left or member.is_leaving else Interruption.LOST, member.info.name, has_left
    )
