"""The heartbeat thread, which publishes heartbeats and warns about a blocked event loop.

The event loop records a timestamp, called the *mark*, at least twice a second, and the thread checks the mark as
often. If the mark is older than `warn_ms`, the thread logs a warning that names the running job.

Each heartbeat contains a sequence number and the age of the mark. From that age, other members can see that the node is
alive but blocked. If the loop stays blocked for `stuck_after_ms`, heartbeats stop until the loop resumes. The other
members then declare the node dead and take over its work.

Between heartbeats, the thread authenticates incoming connections (see `authenticator.py`).
"""

import asyncio
import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace

from zhero._model.schema.gossip import Heartbeat
from zhero._model.schema.limits import BLOCKED_WARN_MS
from zhero._model.schema.messages import Frame, Message
from zhero._system.concurrency.blockage import Blockage, inspect_thread
from zhero._system.diagnostics.logger import indented

from .authenticator import Authenticator
from .heartbeats import EARLY_S, HeartbeatPublisher, seconds_until_publish, seconds_until_read

CHECK_INTERVAL_S = 0.5
"""Maximum time between two marks, and between two checks of the mark."""
LAG_WINDOW_S = 15.0
MIN_INTERVAL_MS = 50
"""Minimum time between two heartbeats, even if an update is urgent."""


class HeartbeatThread:
    """A thread that publishes the node's heartbeats, and warns when the node's event loop is blocked.

    Args:
        describe_running: Returns a description of the job that is running on the loop, or None. Called in the thread.
        warn_ms: Time for which the loop must be blocked before a warning is logged.
        on_mark: Called on the event loop in each heartbeat interval, when the heartbeats of the other members are due.
            The argument is the number of seconds until the next call.
        on_check: Called in the thread each time that it checks the mark.
        stuck_after_ms: If the event loop is blocked for longer than this, the thread stops publishing heartbeats.
        authenticator: The component that authenticates incoming connections. The thread runs it between heartbeats.
        on_failure: Called if the thread ends unexpectedly, after an error or because the event loop was closed. The
            callback must stop the node.
    """

    def __init__(
        self,
        publisher: HeartbeatPublisher,
        authenticator: Authenticator,
        logger: logging.Logger,
        *,
        describe_running: Callable[[], str | None],
        on_mark: Callable[[float], None],
        on_failure: Callable[[], None],
        stuck_after_ms: int,
        warn_ms: int = BLOCKED_WARN_MS,
        on_check: Callable[[], None] = lambda: None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._loop_thread_id = threading.get_ident()
        self._publisher = publisher
        self._authenticator = authenticator
        self._log = logger
        self._describe_running = describe_running
        self._on_mark = on_mark
        self._on_check = on_check
        self._on_failure = on_failure
        self._stuck_after_ms = stuck_after_ms
        self._warn_s = warn_ms / 1000
        self._snapshot: tuple[Frame, float] | None = None  # with the time at which it was set
        self._interval_s = CHECK_INTERVAL_S
        self._sequence = 0
        self._stuck_mark = -1.0  # when the loop last ran before the stall that last stopped the heartbeats
        self._marked_at = 0.0
        self._idle_s = 0.0  # for how long the loop probably waited after the last mark
        self._timer_due_at = 0.0
        self.lags_ms: deque[int] = deque()  # the lateness of the timer during the last `LAG_WINDOW_S`
        self._timer: asyncio.TimerHandle | None = None
        self._stopped = threading.Event()
        self._wakeup = threading.Event()  # set for an urgent snapshot and on stop
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread. Call this on the event loop."""
        self._marked_at = time.monotonic()
        self._set_timer()
        self._thread = threading.Thread(target=self._run, name="zhero-heart", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread, and wait until it has closed its socket and exited. Call this on the event loop."""
        if self._timer is not None:
            self._timer.cancel()
        self._stopped.set()
        self._wake()
        if self._thread is not None:
            self._thread.join()
            self._thread = None  # free it now: a KeyboardInterrupt during garbage collection can be lost

    def set_snapshot(self, snapshot: Frame, interval_ms: int, *, is_urgent: bool) -> None:
        """Set the heartbeat frame that is published every `interval_ms`, and also immediately if `is_urgent`."""
        self._snapshot = snapshot, time.monotonic()
        self._interval_s = interval_ms / 1000
        if is_urgent:
            self._wake()

    def _wake(self) -> None:
        self._wakeup.set()
        self._authenticator.wake()

    def mark(self) -> None:
        """Record that the event loop is running, and log a warning if it was blocked."""
        now = time.monotonic()
        blocked_s = now - self._marked_at - self._idle_s
        self._marked_at, self._idle_s = now, 0.0
        if blocked_s > self._warn_s:
            # The loop logs the block itself, because the thread cannot run while an extension holds the GIL.
            self._log.warning("event loop resumed blocked_s=%.1f", blocked_s)

    @property
    def is_stuck(self) -> bool:
        """Whether the heartbeats have stopped because the event loop is blocked. Any thread may read this."""
        return self._stuck_mark == self._marked_at

    def inspect_loop(self) -> Blockage:
        """Describe the code that occupies the event loop right now. Any thread may call this method."""
        return inspect_thread(self._loop_thread_id, self._describe_running())

    @property
    def _mark_interval_s(self) -> float:
        return min(self._interval_s, CHECK_INTERVAL_S, self._stuck_after_ms / 2000)  # an idle loop must not look stuck

    def _set_timer(self) -> float:
        """Schedule the next mark, and return the number of seconds until then."""
        delay_s = seconds_until_read(self._mark_interval_s)
        self._timer_due_at = time.monotonic() + delay_s
        self._timer = self._loop.call_later(delay_s, self._handle_timer)
        return delay_s

    def _handle_timer(self) -> None:
        self.mark()
        self.lags_ms.append(max(0, round(1000 * (self._marked_at - self._timer_due_at))))
        while len(self.lags_ms) * self._mark_interval_s > LAG_WINDOW_S:
            self.lags_ms.popleft()
        delay_s = self._set_timer()
        self._on_mark(delay_s)
        self._idle_s = delay_s / 2  # other code can begin to block the loop at any time before the next mark

    # --- in the thread --------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            # After `start`, only this thread uses the publisher and the authenticator, so it also closes them.
            self._run_until_stopped()
        except BaseException:
            self._log.exception("! bug: heartbeat thread failed")
        finally:
            self._publisher.close()
            self._authenticator.close()
        if not self._stopped.is_set():
            # The node must stop. Without heartbeats, the other members declare it dead and run its jobs again.
            self._on_failure()

    def _run_until_stopped(self) -> None:
        publish_at, published_at, warned_mark = 0.0, 0.0, -1.0
        while not (self._stopped.is_set() or self._loop.is_closed()):
            now = time.monotonic()
            is_urgent = self._wakeup.is_set()
            if now >= publish_at or (is_urgent and now - published_at >= MIN_INTERVAL_MS / 1000):
                self._wakeup.clear()
                self._publish(now)
                published_at, is_urgent = now, False
                publish_at = time.monotonic() + seconds_until_publish(self._interval_s)
            self._on_check()
            warned_mark = self._warn_if_blocked(now, warned_mark)
            # Running the authenticator in this thread lets handshakes complete while the loop is blocked. The
            # authenticator returns in time even during a flood of connections, so heartbeats are not delayed.
            if is_urgent:  # It is too soon after the last heartbeat.
                self._authenticator.wait(
                    MIN_INTERVAL_MS / 1000 - (now - published_at), interruptible=self._stopped.is_set()
                )
            elif not self._stopped.is_set():
                wait_s = publish_at - time.monotonic()
                self._authenticator.wait(CHECK_INTERVAL_S if wait_s > CHECK_INTERVAL_S + EARLY_S else wait_s)

    def _publish(self, now: float) -> None:
        snapshot, mark = self._snapshot, self._marked_at
        if snapshot is None:
            return
        age_ms = max(0, round((now - mark) * 1000))
        if age_ms > self._stuck_after_ms:
            if mark != self._stuck_mark:
                self._stuck_mark = mark
                blockage = self.inspect_loop()
                self._log.error(
                    "! heartbeats stopped blocked_s=%d by=%s: the event loop is stuck, and peers will declare this "
                    "node dead\n%s",
                    age_ms // 1000,
                    blockage.culprit,
                    indented(blockage.stack),
                )
            return
        self._sequence += 1
        frame, set_at = snapshot
        # The receivers compare `at_ms` with their own clocks, so it must not be as old as the snapshot.
        elapsed_ms = max(0, int((now - set_at) * 1000))
        messages: list[Message] = [
            replace(message, number=self._sequence, age_ms=age_ms, at_ms=message.at_ms and message.at_ms + elapsed_ms)
            if isinstance(message, Heartbeat)
            else message
            for message in frame.messages
        ]
        try:
            self._publisher.publish(Frame(frame.sender, None, messages))
        except Exception:  # one bad snapshot must not end the thread
            self._log.exception("! heartbeat could not be published")

    def _warn_if_blocked(self, now: float, warned_mark: float) -> float:
        """Warn if the loop is blocked, unless that was logged for `warned_mark`. Return the mark last warned about."""
        mark = self._marked_at
        blocked_s = now - mark - self._idle_s
        if blocked_s <= self._warn_s or mark == warned_mark:
            return warned_mark
        self._log.warning("event loop blocked blocked_s=%.1f by=%s", blocked_s, self.inspect_loop().culprit)
        return mark
