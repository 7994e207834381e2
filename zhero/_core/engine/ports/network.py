"""The engine's interface to the sockets, apart from the frames that `Engine.receive` takes."""

from collections.abc import Sequence

from zhero._model.schema.effects import Effect
from zhero._model.schema.limits import FAILED_DISK_PERCENT, FULL_PERCENT, STALLED_DISK_PERCENT
from zhero._model.schema.members import Incarnation, ProbeResult
from zhero._model.schema.messages import Frame
from zhero._model.schema.requests import ClientRequest, Enqueue

from ...replication.log import summarize
from ..components import Components
from ..rounds import Rounds


class NetworkPort:
    """Takes what the runtime learns about addresses and connections, and gives it the heartbeats to publish."""

    def __init__(self, parts: Components, rounds: Rounds) -> None:
        self._parts = parts
        self._rounds = rounds

    def set_seeds(self, endpoints: Sequence[str], now_ms: int) -> list[Effect]:
        """Update the addresses of the nodes to join."""
        return self._rounds.cluster_input(now_ms, self._parts.membership.joining.update_seeds, endpoints, now_ms)

    def handle_connection_lost(self, incarnation: Incarnation, now_ms: int) -> list[Effect]:
        """Handle a hint that an established connection to a member was lost."""
        return self._rounds.cluster_input(now_ms, self._parts.membership.handle_connection_lost, incarnation, now_ms)

    def handle_probe_result(self, incarnation: Incarnation, result: ProbeResult, now_ms: int) -> list[Effect]:
        return self._rounds.cluster_input(
            now_ms, self._parts.membership.handle_probe_result, incarnation, result, now_ms
        )

    def handle_preloaded(self, ticket: int, now_ms: int) -> list[Effect]:
        """Record that the `Preload` effect with the given ticket is complete."""
        send_held_message = self._parts.effects.preloads.pop(ticket)
        return self._rounds.cluster_input(now_ms, send_held_message)

    def enqueue_of_client(self, frame: Frame, now_ms: int) -> tuple[int, Enqueue] | None:
        """Return the reference number and the call of a frame, if the intake may take it in place of `receive`."""
        parts, members, sender = self._parts, self._parts.members, frame.sender
        match frame.messages:
            # A client may repeat a call on another node, and only the owner recognizes a repeated delayed job.
            case [ClientRequest(ref, Enqueue(delay_ms=0, merged=None) as call)] if not parts.draining.is_active:
                is_client = not (frame.reliable or sender in members.members or sender in members.departed)
                is_for_this_node = frame.to in (None, members.local.incarnation)
                if is_client and is_for_this_node and parts.membership.release_gate.screen(sender, frame.messages):
                    parts.draining.handle_client_activity(sender, now_ms)
                    return ref, call
            case _:
                pass
        return None

    @property
    def heartbeat_ms(self) -> int:
        return self._parts.membership.heartbeat_ms

    def make_heartbeat(self, now_ms: int) -> Frame:
        """Return the heartbeat message that the runtime must publish every `heartbeat_ms`.

        The runtime adds the sequence number and the lag of the event loop.
        """
        parts = self._parts
        local = parts.members.local
        slots = local.slots if parts.worker.capacity.accepts_jobs else 0
        local.shards = summarize(parts.shards)
        local.is_taking_over = parts.effects.pending_work.cluster and not parts.placement.takeover.is_idle
        percent = min(parts.replicas.full_percent(), 100)
        if parts.journal.is_stalled:
            # A failed journal discards its writes, whereas those to a full disk would pile up.
            has_room = parts.journal.failure and parts.replicas.memory_percent() <= FULL_PERCENT
            percent = FAILED_DISK_PERCENT if has_room else STALLED_DISK_PERCENT
        return parts.membership.make_heartbeat(now_ms, slots, percent)
