"""The notices with which a stopping node sends its clients to other nodes."""

from zhero._model.schema.members import Incarnation
from zhero._model.schema.requests import NOTIFICATION_REF, ClientResponse, Refusal, Refused

from ..effects.buffer import EffectBuffer

CLIENTS_MAX_COUNT = 1_000
"""The maximum number of clients that a node notifies when it leaves. Only the latest are notified."""
CLIENT_IDLE_MS = 10_000
"""A stopping node sends a shutdown notice only to the clients that were active within this many milliseconds.

The other clients connect to another node when they notice that their connection is closed.
"""
LINGER_MS = 200
"""How long a stopping node keeps serving after it has sent a shutdown notice to a client.

The delay lets requests that the client has already sent arrive.
"""


class ClientNotices:
    """Remembers the recently active clients, and notifies them when this node stops.

    Attributes:
        lingers_until_ms: How long requests of the notified clients may still arrive, or None.
    """

    def __init__(self, effects: EffectBuffer) -> None:
        self._effects = effects
        self._active_at_ms: dict[Incarnation, int] = {}
        self.lingers_until_ms: int | None = None

    def record_activity(self, client: Incarnation, now_ms: int) -> None:
        self._active_at_ms.pop(client, None)
        self._active_at_ms[client] = now_ms
        if len(self._active_at_ms) > CLIENTS_MAX_COUNT:
            del self._active_at_ms[next(iter(self._active_at_ms))]

    def notify(self, client: Incarnation, now_ms: int) -> None:
        self._effects.send(client, ClientResponse(NOTIFICATION_REF, Refused(Refusal.LEAVING, "the node is stopping")))
        self.lingers_until_ms = now_ms + LINGER_MS

    def notify_recent(self, now_ms: int) -> None:
        for client, active_at_ms in self._active_at_ms.items():
            if now_ms - active_at_ms < CLIENT_IDLE_MS:
                self.notify(client, now_ms)
        self._active_at_ms.clear()

    def expire(self, now_ms: int) -> None:
        if self.lingers_until_ms is not None and now_ms >= self.lingers_until_ms:
            self.lingers_until_ms = None
