"""The mapping from the types of incoming messages to the components that handle them."""

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Any, get_args

from zhero._model.rules.validation import misbehavior_event
from zhero._model.schema.effects import PeerCaller
from zhero._model.schema.events import PeerMisbehaved
from zhero._model.schema.limits import NUMBER_MAX, STUCK_AFTER_MS
from zhero._model.schema.members import Incarnation, MemberInfo, MemberState
from zhero._model.schema.messages import (
    AppendEntries,
    AssignJobs,
    AssignmentsMissing,
    BackupList,
    CannotStop,
    CheckAssignments,
    DropReplica,
    JobsInLine,
    JobsRejected,
    JobsTransferred,
    Message,
    NoWork,
    PrimaryMessage,
    QueryAssignments,
    RecallJobs,
    Relayed,
    ReplicaAck,
    ReportsAcked,
    ReturnJobs,
    RunsFinished,
    RunsObsolete,
    RunsStarted,
    ShardMoved,
    SnapshotChunk,
    StartReplica,
    TransferJobs,
    WindowUpdate,
    WorkAvailable,
)
from zhero._model.schema.requests import AbandonRequest, ClientRequest, Hello, Leave, PeerRequest, PeerResponse, Welcome

from ..membership.member_list import MemberList
from ..membership.override_sync import offset_of_request
from .cluster_changes import ClusterChanges
from .components import Components

_Handler = Callable[[Incarnation, Any, int], None]


class MessageRouter:
    """The handlers of incoming messages.

    Attributes:
        handlers: The handler for each type of message that a member may send, except membership messages.
    """

    def __init__(self, changes: ClusterChanges) -> None:
        parts = self._parts = changes.parts
        self._effects = parts.effects
        self._apply_member_changes = changes.apply_member_changes
        self._calls = parts.calls
        self._draining = parts.draining
        self.handlers = self._build_handlers(parts)

    def deliver(self, sender: Incarnation, messages: list[Message], now_ms: int) -> None:
        """Pass the messages of one frame to their handlers."""
        member_list = self._parts.members
        for message in messages:
            if member_list.new_arrivals or member_list.new_departures:
                self._apply_member_changes(now_ms)
            if sender in member_list.members:
                handler = self.handlers.get(type(message), self._handle_unexpected)
            else:
                handler = self._handle_client_message
            try:
                handler(sender, message, now_ms)
            except Exception as error:  # Continue with the other messages of the frame, which will not be sent again.
                self._effects.emit(misbehavior_event(sender, message, error))
                self._effects.pending_work.cluster = True

    def _handle_append_entries(self, sender: Incarnation, message: AppendEntries, now_ms: int) -> None:
        # After a suspension, a primary can die before its first heartbeat shows how far the clocks have drifted.
        member = self._parts.members.members[sender]
        if 0 < member.clock_measured_at_ms < now_ms - STUCK_AFTER_MS and 0 < message.at_ms <= NUMBER_MAX:
            self._parts.membership.measure_clock(member, message.at_ms, now_ms)
        self._parts.replicas.handle_append_entries(sender, message, now_ms)

    def _build_handlers(self, parts: Components) -> dict[type[Any], _Handler]:
        replicas, worker = parts.replicas, parts.worker
        cluster_handlers: dict[type[Any], _Handler] = {
            StartReplica: replicas.handle_start_replica,
            SnapshotChunk: replicas.handle_snapshot_chunk,
            BackupList: lambda sender, message, now_ms: replicas.handle_backup_list(sender, message),
            DropReplica: lambda sender, message, now_ms: replicas.drop(message.shard_id),
            **parts.placement.handlers,
            RecallJobs: lambda sender, message, now_ms: worker.runs.handle_recall(sender, message),
            RunsObsolete: lambda sender, message, now_ms: worker.runs.handle_runs_obsolete(sender, message),
            CheckAssignments: lambda sender, message, now_ms: worker.primary_changes.handle_check(sender, message),
            CannotStop: parts.results.handle_cannot_stop,
            AssignmentsMissing: parts.results.handle_missing,
            JobsRejected: parts.assignment_checks.handle_jobs_rejected,
            Relayed: self._handle_relayed,
            TransferJobs: parts.transfers.handle_jobs,
            JobsTransferred: parts.transfers.handle_transferred,
        }

        def handle_shard_moved(sender: Incarnation, message: ShardMoved, now_ms: int) -> None:
            parts.absence.handle_change()
            parts.placement.handlers[ShardMoved](sender, message, now_ms)

        def handle_query(sender: Incarnation, message: QueryAssignments, now_ms: int) -> None:
            if parts.intake.waiting:  # The sender may have witnessed these jobs, and would take them over.
                parts.intake.take(now_ms)
            offset_ms = offset_of_request(message.at_ms, now_ms)
            if message.shard_id.name == "delayed":
                parts.overrides.supply_owner(sender, offset_ms)
            parts.overrides.supply_erasures(sender, offset_ms)
            parts.placement.handlers[QueryAssignments](sender, message, now_ms)

        cluster_handlers[QueryAssignments] = handle_query
        cluster_handlers[ShardMoved] = handle_shard_moved
        handlers: dict[type[Any], _Handler] = {
            PeerRequest: parts.calls.handle_peer_request,
            PeerResponse: parts.calls.handle_peer_response,
            AbandonRequest: lambda sender, message, now_ms: parts.calls.abandon(PeerCaller(sender, message.ref)),
            AppendEntries: self._handle_append_entries,
            JobsInLine: parts.call_order.handle_jobs_in_line,
            ReplicaAck: parts.replication.handle_ack,
            AssignJobs: worker.acceptance.handle_assign_jobs,
            ReportsAcked: worker.assignments.handle_reports_acked,
            NoWork: lambda sender, message, now_ms: worker.capacity.flow_of(message.pool).handle_no_work(sender),
            WorkAvailable: lambda sender, message, now_ms: worker.capacity.flow_of(message.pool).handle_work_available(
                sender
            ),
            WindowUpdate: lambda sender, message, now_ms: parts.workers.handle_window_update(sender, message),
            RunsStarted: parts.results.handle_started,
            RunsFinished: parts.results.handle_reports,
            ReturnJobs: parts.results.handle_returned,
            **{kind: partial(self._handle_cluster_message, handler) for kind, handler in cluster_handlers.items()},
        }
        for kind in get_args(PrimaryMessage):
            handlers[kind] = partial(parts.placement.fencing.deliver, handlers[kind])
        return handlers

    def _handle_cluster_message(self, handler: _Handler, sender: Incarnation, message: Message, now_ms: int) -> None:
        """Call `handler` for a message about membership or failover.

        Also set the flag that makes every engine component check for pending work.
        """
        # Because all components run, the handler does not need to know which components the message affects.
        self._effects.pending_work.cluster = True
        handler(sender, message, now_ms)

    def _handle_relayed(self, sender: Incarnation, message: Relayed, now_ms: int) -> None:
        self.deliver(message.source, self._parts.membership.receive_relayed(sender, message, now_ms), now_ms)

    def _handle_unexpected(self, sender: Incarnation, message: Message, now_ms: int) -> None:
        self._effects.emit(PeerMisbehaved(sender, f"the peer sent an unexpected {type(message).__name__} message"))

    def _handle_client_message(self, sender: Incarnation, message: Message, now_ms: int) -> None:
        """Handle a message from a process that is not a member."""
        if isinstance(message, ClientRequest):
            if isinstance(message.call, Leave):
                self._effects.emit(PeerMisbehaved(sender, "a client is not allowed to send a Leave request"))
            else:
                self._draining.handle_client_activity(sender, now_ms)
                self._calls.handle_call((sender, message.ref), message.call, now_ms)
        elif isinstance(message, Hello):
            members, max_bytes = self._parts.members, self._parts.limits.payload_max_bytes
            suggested, is_joining = _member_for(sender, members), not members.local.join_number
            self._effects.send(sender, Welcome(members.local.info, max_bytes, now_ms, suggested, is_joining))
            self._draining.handle_client_activity(sender, now_ms)
        elif isinstance(message, AbandonRequest):
            self._calls.abandon((sender, message.ref))
        elif sender not in self._parts.members.departed:  # Late messages from a departed member are expected.
            self._handle_unexpected(sender, message, now_ms)


def _member_for(client: Incarnation, members: MemberList) -> MemberInfo:
    """Choose a member for a client by rendezvous hashing, so that a join or a departure moves only a few clients."""
    # A slow member stays a candidate. Otherwise its clients would move to and fro with its load.
    peers = [peer for peer in members.peers if peer.state is MemberState.ALIVE and not peer.is_leaving]
    infos = [members.local.info, *(peer.info for peer in peers if not peer.info.is_recovery_node)]
    return min(infos, key=lambda info: blake2b(client.node + info.incarnation.node, digest_size=8).digest())
