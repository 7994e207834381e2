"""The engine: the interface between the pure core and the runtime that drives it.

The engine takes inputs (frames, calls, run reports and the time) and returns effects. It has no socket, clock, thread
or log. `components.py` builds its parts, `rounds.py` decides in which order they work, and `message_router.py` maps
messages to their handlers. `ports/` has the inputs other than calls, frames and the time.

The runtime, which is the ZeroMQ driver or the simulator, must:

- pass the time to each input, in whole milliseconds that never decrease;
- call `tick` soon after `deadline_ms()`; early or repeated calls do no harm;
- perform all effects in order; a `Send` may be lost, but a `Reply` or a `Start` may not;
- call `network.handle_probe_result` once for each `Probe`, and deliver frames to the members named in `Connect`;
- call `disk.handle_persisted` after the writes of `Persist`, and `network.handle_preloaded` after each `Preload`;
- call `disk.handle_scrubbed` after each `Scrub`;
- publish `network.make_heartbeat` every `network.heartbeat_ms`;
- start no run while `executor.must_delay_starts` is true;
- call `executor.handle_started` and later `handle_finished` for each run in a `Start`, or else `handle_returned`;
- call `executor.handle_finished` soon after a `Stop`, or else `executor.handle_cannot_stop`;
- call `disk.handle_intake` soon after a caller has added a record to the intake;
- pass `IntakeRecords` to `witness` instead of `receive`, and call `disk.review_witness` now and then;
- call `process.set_wall_clock_offset` whenever the wall clock is set;
- call `executor.set_capacity` whenever the number of jobs that the executor wants to hold changes;
- call `process_pending` or `tick` in the same loop iteration after any input with `more=True`.

`more=True` batches the inputs of one loop iteration: the engine processes them together and sends each peer one frame.
Answers that are already known are returned at once.

The path of a job:

1. `call(Enqueue)` appends a `Put` entry. When it is durable, the caller gets its answer. A job that is accepted
   locally arrives through `disk.handle_intake` instead (see `calls/intake.py`).
2. `process_pending` assigns the job to this node (a `Start` effect) or to another (an `AssignJobs` message).
3. The worker's engine receives `handle_started` and `handle_finished`, and reports both to the primary.
4. The primary appends `Done`. When that entry is committed, the callers that wait get the result.
"""

from collections.abc import Sequence
from functools import partial
from random import Random

from zhero._model.rules.codec import NO_CODEC, Codec
from zhero._model.schema.effects import Effect
from zhero._model.schema.limits import PROFILES, Limits, Profile
from zhero._model.schema.members import MemberInfo
from zhero._model.schema.messages import Frame
from zhero._model.schema.queues import ANY_QUEUE
from zhero._model.schema.requests import Call, Leave

from .cluster_changes import ClusterChanges
from .components import Components
from .message_router import MessageRouter
from .ports.disk import DiskPort
from .ports.executor import ExecutorPort
from .ports.history import HistoryPort
from .ports.network import NetworkPort
from .ports.process import ProcessPort
from .ports.status import EngineStatus
from .rounds import Rounds


class Engine:
    """The protocol state machine of one node.

    Its methods take messages, calls and the time, and return the effects that the runtime must perform.

    Attributes:
        executor: Takes the executor's capacity, and the starts and results of jobs.
        disk: Takes the contents of the journal, and the outcomes of its writes.
        network: Takes addresses and hints about connections, and makes heartbeats.
        process: Takes the tasks, the wall clock and the measurements of this process.
        history: Connects the job history.
        intake: Lets the threads of callers accept jobs locally.
        witness: Takes the records that the callers of other nodes send.
        status: Answers the questions that change nothing.
    """

    def __init__(
        self,
        me: MemberInfo,
        limits: Limits,
        now_ms: int,
        rng: Random,
        *,
        profile: Profile = PROFILES["lan"],
        seeds: Sequence[str] = (),
        has_older_local_node: bool = False,
        journal: bool = False,
        codec: Codec = NO_CODEC,
        pools: Sequence[str] = (ANY_QUEUE,),
    ) -> None:
        """Create the engine.

        Args:
            seeds: The addresses of nodes to join; see `Joining.start`.
            has_older_local_node: Whether an older node runs on this host; see `Joining.start`.
            journal: Whether the node has a journal. If so, nothing starts before `disk.restore` is called.
            pools: The names of this node's slot pools (see `_model/schema/queues.py`).
        """
        changes = ClusterChanges(
            lambda listener: Components(listener, me, limits, now_ms, rng, profile, codec, pools, journal)
        )
        parts = self._parts = changes.parts
        rounds = self._rounds = Rounds(changes)
        self._router = MessageRouter(changes)
        self._pending_work = parts.effects.pending_work
        start_joining = partial(parts.membership.joining.start, seeds, has_older_local_node)
        self.executor = ExecutorPort(parts, rounds)
        self.disk = DiskPort(parts, rounds, start_joining)
        self.network = NetworkPort(parts, rounds)
        self.process = ProcessPort(parts, rounds)
        self.history = HistoryPort(parts, rounds)
        self.intake = parts.intake
        self.witness = parts.witness
        self.status = EngineStatus(parts, rounds)
        if not journal:
            start_joining(now_ms)

    def call(self, ref: int, call: Call, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Handle a call from the node's own process.

        The answer is a `Reply` effect with the same `ref`, now or later.
        """
        self._rounds.detect_pause(now_ms)
        if type(call) is Leave:
            self._parts.draining.begin(ref, call, now_ms)
            self._pending_work.cluster = True
        else:
            self._parts.calls.handle_call(ref, call, now_ms)
        # Two changes cannot wait for the end of the batch. Callers that wait for a skipped occurrence must be answered
        # before the next call can schedule it again. A change to one step of a workflow must reach the other steps
        # before the next call can query them.
        is_urgent = self._parts.scheduler.skipped or (self._pending_work.cluster and self._parts.workflows.has_changes)
        return self._rounds.defer_processing() if more and not is_urgent else self._rounds.process_pending(now_ms)

    def abandon_call(self, ref: int) -> None:
        """Record that the caller no longer waits for the reply to `ref`. The requested work continues."""
        self._parts.calls.abandon(ref)

    def receive(self, frame: Frame, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Handle a frame from another process. This method does not raise an exception if the frame is invalid."""
        self._rounds.detect_pause(now_ms)
        member_list, sender = self._parts.members, frame.sender
        self._router.deliver(sender, self._parts.membership.receive(frame, now_ms), now_ms)
        if not self._pending_work.cluster:
            return self._rounds.defer_processing() if more else self._rounds.process_pending(now_ms)
        if leavers := self._parts.membership.leavers:
            # A leaving member's handoff may have arrived in the same frame.
            self._parts.placement.offers.process_pending(now_ms, leavers=leavers)
            self._parts.membership.process_leave_messages(now_ms)
        # Before the next frame, membership changes must be applied and a client's earlier calls must be processed.
        may_wait = sender in member_list.members and not (member_list.new_arrivals or member_list.new_departures)
        return self._rounds.defer_processing() if more and may_wait else self._rounds.process_pending(now_ms)

    @property
    def has_more(self) -> bool:
        """Whether a call of `process_pending` must follow."""
        return self._rounds.has_more

    def process_pending(self, now_ms: int) -> list[Effect]:
        """Do the work that inputs with `more=True` have left."""
        return self._rounds.process_pending(now_ms)

    def tick(self, now_ms: int) -> list[Effect]:
        """Handle all timers that are due."""
        return self._rounds.tick(now_ms)

    def deadline_ms(self) -> int | None:
        """Return when `tick` must be called next, or None if no timer is set."""
        return self._rounds.deadline_ms()

    def check(self) -> None:
        """Raise `Bug` if an invariant of a component does not hold. Do not call this while `has_more` is set."""
        self._rounds.check()
