"""The entry point for calls from the node's own process, from clients and from other members.

`Calls` passes each call to its handler. Until the node has joined the cluster and knows which shards it has, calls are
deferred, except for cluster-wide queries. Deferred calls have the same bounds as queued jobs, and further ones are
refused.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from ..dispatch.flows import wake
from ..dispatch.scheduler import Schedule
from ..dispatch.waiters import Waiters
from ..failover.owner import Ownership
from ..limits import NAME_MAX_LENGTH, PAUSES_MAX_COUNT, SAVED_MAX_BYTES, SPAN_MAX_MS, Limits, Profile
from ..membership.membership import Membership
from ..membership.roster import Roster
from ..replication.home import Replication
from ..replication.log import ShardLog, Shards
from ..schema.effects import Asker, Outbox, Peer
from ..schema.entries import CancelAsked, Cleared, Done, LetterDropped, Revived, Saved
from ..schema.messages import Recall
from ..schema.requests import (
    Accepted,
    Answer,
    Answered,
    Ask,
    AskStats,
    AskStatus,
    AwaitResult,
    Call,
    Cancel,
    Counted,
    CountJobs,
    Did,
    Discard,
    Enqueue,
    FindJob,
    Listed,
    ListJobs,
    PauseJobs,
    Refusal,
    Refused,
    Retry,
    Save,
    StartTask,
    StopTask,
    about_bytes,
)
from ..schema.validation import is_valid_pause
from ..schema.values import FLOWS, NO_PARAMS, JobId, Life, Outcome, State, Status, earliest
from .admission import Admission
from .flows import size_of_params
from .gather import ASKED_OF_ALL, Gather
from .inspection import Inspection
from .listing import PartByPart, Parts, in_parts
from .routing import Routing

_CANCELLED = Outcome(Status.CANCELLED)
_OF_OWNER = (Enqueue, StopTask, StartTask)
_PLAIN = (Enqueue, AwaitResult)
"""The calls on the fast path of a job. Any other call makes the engine run all components."""
_EARLIER = "the owner of the delayed queue runs zhero 0.1.0, which cannot store runtime schedules: upgrade it first"
_NO_FLOWS = "a node in the cluster runs zhero 0.1.0, which does not support workflows: upgrade it first"
RELAYED_MAX_BYTES = 1024 * 1024
"""The maximum size of a call that is forwarded to another member. The call must fit into a frame."""


class Calls:
    """The dispatcher of calls to their handlers."""

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        membership: Membership,
        ownership: Ownership,
        replication: Replication,
        schedule: Schedule,
        admission: Admission,
        waiters: Waiters,
        inspection: Inspection,
        profile: Profile,
        limits: Limits,
        outbox: Outbox,
        is_moving: Callable[[JobId], bool],
        on_paused: Callable[[int], None],
        stop: Callable[[JobId], None],
    ) -> None:
        self._roster = roster
        self._shards = shards
        self._membership = membership
        self._ownership = ownership
        self._schedule = schedule
        self._admission = admission
        self._replication = replication
        self._waiters = waiters
        self._gather = Gather(roster, profile, outbox)
        self._inspection = inspection
        self._lists = PartByPart()
        self._limits = limits
        self._outbox = outbox
        self._is_moving = is_moving
        self._on_paused = on_paused
        self._stop = stop
        self._pausing: dict[Asker, None] = {}  # Callers that wait until all members know of their pause.
        self.routing = Routing(roster, limits, outbox, lambda: ownership.owner, self._here, self._is_here, self.answer)
        self._waiting: list[tuple[Asker, Call]] = []
        self._waiting_count = self._waiting_bytes = 0  # The number of deferred jobs, and the size of their arguments.
        # Enqueues that wait for replication, with their deadlines.
        self._accepting: dict[Asker, tuple[int, Accepted]] = {}
        self._take: dict[type[Any], Callable[[Asker, Any, int], None]] = {
            Enqueue: self._enqueue,
            Cancel: self._ask_home,
            Retry: self._ask_home,
            Discard: self._ask_home,
            AwaitResult: self._ask_for_result,
            Save: self._ask_home,
            StopTask: self._ask_owner,
            StartTask: self._ask_owner,
            PauseJobs: self._pause,
            **dict.fromkeys(ASKED_OF_ALL, self._ask_all),
        }
        self._do: dict[type[Any], Callable[[Asker, Any, int], None]] = {
            Enqueue: self._enqueue_at_owner,
            Cancel: self._cancel,
            Retry: self._retry,
            Discard: self._discard,
            AwaitResult: self._await_result,
            Save: self._save,
            StopTask: self._stop_task,
            StartTask: self._start_task,
        }
        self._own_answers: dict[type[Any], Callable[[Any, int], Answer]] = {
            FindJob: lambda call, now_ms: (
                inspection.find_own(call.key) if call.key else inspection.find(call, schedule.next_round(call.job))
            ),
            CountJobs: lambda call, now_ms: inspection.count(self._planned()),
            AskStats: lambda call, now_ms: inspection.stats(call, now_ms),
            AskStatus: lambda call, now_ms: inspection.status(
                membership.statuses(ownership.owner, replication.degraded(), now_ms),
                schedule.infos(now_ms),
                self._planned(),
                now_ms,
            ),
        }

    def take(self, asker: Asker, call: Call, now_ms: int) -> None:
        """Handle a call from this process or a client, or defer it. The engine handles `Leave` itself."""
        agenda = self._outbox.agenda
        if type(call) not in _PLAIN:
            agenda.cluster = True
        if agenda.cluster and self._has_to_wait(call):
            self._put_off(asker, call)
        else:
            self._take[type(call)](asker, call, now_ms)

    def _has_to_wait(self, call: Call) -> bool:
        """Return whether the call must wait until this node has joined and knows which shards it has."""
        majority = self._membership.majority
        if self._admission.draining:  # Only an enqueue waits, for the handoff of this node's shard.
            may_accept = majority.holds and not self._admission.closed
            return isinstance(call, Enqueue) and may_accept and self._shards.own.frozen
        refuses = not majority.holds and isinstance(call, Enqueue)
        unsure = not self._membership.is_member or majority.is_awaited or (self._shards.own.frozen and not refuses)
        return unsure and not isinstance(call, ASKED_OF_ALL)

    def _put_off(self, asker: Asker, call: Call) -> None:
        """Store a call until the node is ready, which can take long. Refuse it if too many calls are deferred."""
        limits, count, size = self._limits, self._waiting_count, self._waiting_bytes
        if isinstance(call, Enqueue):
            count += len(call.jobs)
            size += sum([len(params) for _, params in call.jobs])
        if len(getattr(call, "task", "")) > NAME_MAX_LENGTH:
            self.answer(asker, Refused(Refusal.UNKNOWN_TASK, getattr(call, "task", "")[:NAME_MAX_LENGTH]))
        elif count > limits.jobs_max or size > limits.jobs_max_bytes or len(self._waiting) >= limits.waiters_max_count:
            self.answer(
                asker, Refused(Refusal.QUEUE_FULL, "too many calls are waiting for this node to join the cluster")
            )
        else:
            self._waiting.append((asker, call))
            self._waiting_count, self._waiting_bytes = count, size

    def on_ask(self, sender: Life, message: Ask, now_ms: int) -> None:
        """Answer a call from another member. Such a call is never forwarded again."""
        if type(message.call) not in _PLAIN:
            self._outbox.agenda.cluster = True
        if isinstance(message.call, ListJobs):
            self._lists.tell(self._listed(message.call), partial(self._tell_member, sender, message.ref), now_ms)
        elif isinstance(message.call, ASKED_OF_ALL):
            answer = self._own_answer(message.call, now_ms)
            self._outbox.post(sender, Answered(message.ref, answer), about_bytes(answer))
        else:
            self._take_from_member(Peer(sender, message.ref), message.call, now_ms)

    def _listed(self, call: ListJobs) -> Parts:
        return self._inspection.listed(call, self._schedule.next_rounds(), self._limits.answer_max_bytes)

    def _tell_member(self, life: Life, ref: int, part: Listed, more: bool, now_ms: int) -> None:
        if life in self._roster:
            self._outbox.post(life, Answered(ref, part, more), about_bytes(part))

    def on_answered(self, sender: Life, message: Answered, now_ms: int) -> None:
        """Pass a member's answer to the forwarded call or the cluster-wide query that waits for it."""
        if not self.routing.on_answered(sender, message, now_ms):
            self._gather.on_answered(sender, message, now_ms)
            self._outbox.agenda.cluster = True

    def _take_from_member(self, asker: Peer, call: Call, now_ms: int) -> None:
        to_owner = isinstance(call, _OF_OWNER)
        if type(call) not in self._do:
            self._outbox.answer(
                asker, Refused(Refusal.PARAMS_INVALID, "this type of call cannot be forwarded to a member")
            )
        elif not self._here(asker, call, to_owner, now_ms):
            job = JobId(getattr(call, "job", 0))
            moving = to_owner or self._is_here(job)
            self._outbox.answer(asker, Refused(Refusal.NOT_HOME if moving else Refusal.UNKNOWN_JOB, f"{job:032x}"))

    def _here(self, asker: Asker, call: Call, to_owner: bool, now_ms: int) -> bool:
        """Handle the call if this node is the owner (`to_owner`) or the job's primary. Return whether it did."""
        if to_owner:
            if not self._ownership.is_mine:
                return False
        else:
            job = JobId(getattr(call, "job", 0))
            log = self._shards.holding(job)
            knows = log is not None or any(it.shard.memory.outcome(job) is not None for it in self._shards)
            if (log is not None and log.frozen) or not (knows or self._schedule.next_round(job) is not None):
                return False
            if isinstance(call, Save) and log is not None and self._replication.has_unknown_backup(log):
                return False  # The checkpoint could not be replicated now. The call is repeated shortly.
        self._do[type(call)](asker, call, now_ms)
        return True

    def _is_here(self, job: JobId) -> bool:
        """Return whether the job is in a local shard, or is part of a handoff."""
        return self._shards.holding(job) is not None or self._is_moving(job)

    def give_up(self, asker: Asker) -> None:
        """Drop the state of a caller that no longer waits. A deferred enqueue is still carried out."""
        self._waiting = [it for it in self._waiting if it[0] != asker or isinstance(it[1], Enqueue)]
        self._waiters.give_up(asker)
        self.routing.give_up(asker)
        self._accepting.pop(asker, None)
        self._pausing.pop(asker, None)

    def go_on(self, now_ms: int) -> None:
        """Handle the deferred calls again, because the node has become ready or is leaving."""
        waited, self._waiting = self._waiting, []
        self._waiting_count = self._waiting_bytes = 0
        for asker, call in waited:
            self.take(asker, call, now_ms)

    def put_again(self, asker: Asker, job: JobId, cancel: bool, now_ms: int) -> None:
        """Forward the call of a caller that was waiting here for a job that now has another primary."""
        if isinstance(asker, Peer):
            self._outbox.answer(asker, Refused(Refusal.NOT_HOME, f"{job:032x}"))
        else:
            self._ask_home(asker, Cancel(job) if cancel else AwaitResult(job), now_ms)

    # --- copies ---------------------------------------------------------------------------------------------------

    def _answer_when_held(self, log: ShardLog, asker: Asker, answer: Answer) -> None:
        """Send the answer once all current entries of the log are replicated."""
        log.when_committed(self._limits.backups, partial(self.answer, asker, answer))

    def _accept(self, log: ShardLog, asker: Asker, answer: Accepted, copies: int, now_ms: int) -> None:
        """Send `Accepted` once `backups` backups have the jobs, or `NOT_ACCEPTED` after `accept_timeout`.

        The jobs stay in the shard after a timeout.
        """
        if log.is_committed(copies):
            self.answer(asker, answer)
            return
        self._accepting[asker] = (now_ms + self._limits.accept_timeout_ms, answer)
        log.wait(copies, partial(self._accepted, asker, answer))

    def _accepted(self, asker: Asker, answer: Accepted) -> None:
        waits = self._accepting.get(asker)
        if waits is not None and waits[1] is answer:
            del self._accepting[asker]
            self.answer(asker, answer)

    def tick(self, now_ms: int) -> None:
        """Time out enqueues that wait for replication, and send the next pages of listings."""
        self._lists.tick(now_ms)
        for asker, (until_ms, answer) in list(self._accepting.items()):
            if now_ms >= until_ms:
                del self._accepting[asker]
                self.answer(asker, Refused(Refusal.NOT_ACCEPTED, f"{answer.jobs[0]:032x}"))

    def deadline_ms(self) -> int | None:
        accepting = [until_ms for until_ms, _ in self._accepting.values()]
        return earliest(self.routing.deadline_ms(), self._gather.deadline_ms(), self._lists.deadline_ms(), *accepting)

    @property
    def owes_answers(self) -> bool:
        """Whether a call that changes state is still unanswered."""
        return bool(self._accepting or self._waiting) or self.routing.is_changing

    def on_gone(self, life: Life, now_ms: int) -> None:
        """Drop the calls of a departed member, and stop waiting for its answers."""
        for asker in [it for it in self._accepting if isinstance(it, Peer) and it.life == life]:
            del self._accepting[asker]
        self._waiters.forget_member(life)
        self.routing.on_gone(life, now_ms)

    def be_reborn(self, now_ms: int) -> None:
        """Repeat the forwarded calls, and complete the open queries without the missing answers."""
        self.routing.be_reborn(now_ms)
        self._gather.be_reborn()

    # --- the whole cluster ----------------------------------------------------------------------------------------

    def _own_answer(self, call: Call, now_ms: int) -> Answer:
        """Return this node's own answer to a cluster-wide query."""
        return self._own_answers[type(call)](call, now_ms)

    def settle(self, now_ms: int) -> None:
        """Answer the cluster-wide queries that are complete or have timed out."""
        self._gather.settle(now_ms)
        for asker, answer in self._gather.take_complete():
            self._answer_all(asker, answer, now_ms)

    def _ask_all(self, asker: Asker, call: Call, now_ms: int) -> None:
        """Answer a query with the merged answers of all members."""
        if isinstance(call, ListJobs):
            if not (self._gather.is_listing(asker) or self._lists.is_told(asker)):
                self._list(asker, call, now_ms)
            return
        own = self._own_answer(call, now_ms)
        if self._roster.others:
            self._gather.ask(asker, call, own, now_ms)
        else:
            self.answer(asker, own)

    def _list(self, asker: Asker, call: ListJobs, now_ms: int) -> None:
        ref: int | None = None

        def say(part: Listed, more: bool, now_ms: int) -> None:
            nonlocal ref
            if ref is None and not (more or self._roster.others):
                self._answer_all(asker, part, now_ms)
            elif ref is None:
                ref = self._gather.ask(asker, call, part, now_ms, more=more)
            else:
                self._gather.on_answered(self._roster.mine.life, Answered(ref, part, more), now_ms)

        self._lists.tell(self._listed(call), say, now_ms)

    def _pause(self, asker: Asker, call: PauseJobs, now_ms: int) -> None:
        """Pause or resume jobs in the whole cluster, and answer once the other members know."""
        pauses = self._roster.pauses
        is_known = call.task in self._roster.specs or any(it.task == call.task for it in pauses.active)
        word = pauses.word(call.task, call.where, call.for_ms, now_ms, lifted=call.lifted)
        if not is_known:
            self.answer(asker, Refused(Refusal.UNKNOWN_TASK, call.task[:NAME_MAX_LENGTH]))
        elif not is_valid_pause(word) or not 0 <= call.for_ms <= SPAN_MAX_MS:
            self.answer(
                asker,
                Refused(
                    Refusal.PARAMS_INVALID,
                    "the pause is invalid: its filter is too large or its duration is out of range",
                ),
            )
        elif pauses.is_full(word):
            self.answer(
                asker,
                Refused(Refusal.QUEUE_FULL, f"the cluster has {PAUSES_MAX_COUNT} pauses, resume some tasks first"),
            )
        elif call.lifted and all((it.task, it.where) != (word.task, word.where) for it in pauses.active):
            self.answer(asker, Did(False))
        else:
            pauses.learn([word], now_ms)
            self._on_paused(now_ms)
            for row in self._roster.others:
                self._membership.show_tasks(row.life)
            if self._roster.others:
                # Messages arrive in order, so a member that answers this query has received the pause.
                self._pausing[asker] = None
                self._ask_all(asker, CountJobs(), now_ms)
            else:
                self.answer(asker, Did(True))

    def _answer_all(self, asker: Asker, answer: Answer, now_ms: int) -> None:
        """Send the merged answer to the caller. A client receives a long listing in several pages."""
        if asker in self._pausing and isinstance(answer, Counted):
            del self._pausing[asker]
            answer = Did(True, answer.silent)
        if isinstance(asker, int) or not isinstance(answer, Listed):
            self.answer(asker, answer)
            return
        parts = in_parts(answer.jobs, self._limits.answer_max_bytes)
        self._lists.tell(
            ((Listed(part, answer.total, answer.silent), more) for part, more in parts),
            lambda part, more, now_ms: self._outbox.answer(asker, part, more=more),
            now_ms,
            to=asker,
        )

    def answer(self, asker: Asker, answer: Answer) -> None:
        """Send an answer to a caller, unless the caller is a member that has left."""
        if type(answer) is Refused:
            answer = self.routing.honest(asker, answer)
        if type(asker) is not Peer or asker.life in self._roster:
            self._outbox.answer(asker, answer)

    def _planned(self) -> int:
        return len(self._schedule.next_rounds())

    # --- enqueue --------------------------------------------------------------------------------------------------

    def _enqueue(self, asker: Asker, call: Enqueue, now_ms: int) -> None:
        """Validate an enqueue call, and append its jobs to the local shard or forward it to the owner."""
        refused = self._admission.refusal(call)
        if refused is None and type(asker) is tuple:
            refused = self._admission.client_refusal(call)
        spec = self._roster.specs.get(call.task)
        if refused is not None:
            self.answer(asker, refused)
        elif call.only and self._is_owner_earlier():
            self.answer(asker, Refused(Refusal.PARAMS_INVALID, _EARLIER))
        elif call.steps and any(row.protocol == 0 for row in self._roster):
            self.answer(asker, Refused(Refusal.PARAMS_INVALID, _NO_FLOWS))
        elif (
            call.delay_ms
            or call.keyed
            or call.only
            or call.unique is not None
            or call.steps
            or call.task == FLOWS
            or (spec is not None and (spec.is_periodic or spec.limits or spec.unique is not None))
        ):
            size = _relayed_bytes(call)
            several = len(call.jobs) > 1 or len(call.steps) > 1
            if not self._ownership.is_mine and size > RELAYED_MAX_BYTES and several:
                text = f"{size} bytes of arguments in one call for the delayed queue, limit {RELAYED_MAX_BYTES}"
                self.answer(asker, Refused(Refusal.TOO_LARGE, text))
            else:
                self._ask_owner(asker, call, now_ms)
        elif self._admission.draining and self._can_relay(call):
            self._ask_owner(asker, call, now_ms)  # In this node's shard, each job would need a handoff of its own.
        else:
            self._put(self._shards.own, asker, call, now_ms)

    def _can_relay(self, call: Enqueue) -> bool:
        """Return whether the owner is another member that is not stopping, and the call fits into a frame."""
        owner = self._ownership.owner
        row = None if owner is None else self._roster.get(owner)
        if row is None or row is self._roster.mine or row.leaves or row.lagging:
            return False
        return _relayed_bytes(call) <= RELAYED_MAX_BYTES and self._admission.is_new(call)

    def _enqueue_at_owner(self, asker: Asker, call: Enqueue, now_ms: int) -> None:
        """Append the jobs of an enqueue call to the delayed shard. This node must be the owner."""
        log = self._shards.delayed
        assert log is not None
        refused = self._admission.refusal(call) or self._admission.flow_refusal(call)
        spec = self._roster.specs.get(call.task)
        if refused is not None:
            self.answer(asker, refused)
        elif spec is not None and spec.is_periodic:
            answer = self._enqueue_periodic(call, now_ms)
            if isinstance(answer, Accepted):
                self._accept(log, asker, answer, self._limits.backups, now_ms)
            else:
                self.answer(asker, answer)
        elif call.only:
            self._put_only(log, asker, call, now_ms)
        else:
            self._put(log, asker, call, now_ms)

    def _is_owner_earlier(self) -> bool:
        """Return whether the owner runs zhero 0.1.0, which does not understand `Enqueue.replaces`."""
        owner = self._ownership.owner
        row = None if owner is None else self._roster.get(owner)
        return row is not None and row.protocol == 0

    def _put_only(self, log: ShardLog, asker: Asker, call: Enqueue, now_ms: int) -> None:
        """Enqueue the job of a runtime schedule, and cancel the previous job of the same name.

        A job that enqueues its successor is refused if it was replaced or cancelled in the meantime.
        """
        before, (job, _) = log.shard.named(call.key), call.jobs[0]
        if (call.follows and before not in (call.follows, job)) or (
            before is not None and before == call.follows and log.shard.records[before].cancel_asked
        ):
            self.answer(asker, Refused(Refusal.ALREADY_QUEUED, call.key))
        elif self._put(log, asker, call, now_ms) and before is not None:
            if call.follows and log.shard.state(before) in (State.LENT, State.RUNNING):
                log.append(CancelAsked(before))  # The job is about to finish, and must not start again.
            else:
                self.cancel_now(log, before, now_ms)

    def _put(self, log: ShardLog, asker: Asker, call: Enqueue, now_ms: int) -> bool:
        """Append the jobs to the log and answer the caller. Return whether any job is new."""
        answer, count = self._admission.put(log, call, now_ms)
        self._waiters.by_task[call.task]["enqueued"] += 1 if count and call.steps else count
        for step in call.steps if count else ():
            self._waiters.by_task[step.task]["enqueued"] += 1
        if type(answer) is Accepted:
            spec = self._roster.specs.get(call.task)
            copies = self._limits.backups if spec is None or spec.backups is None else spec.backups
            self._accept(log, asker, answer, copies, now_ms)
        else:
            self.answer(asker, answer)
        return count > 0

    def _enqueue_periodic(self, call: Enqueue, now_ms: int) -> Accepted | Refused:
        """Start the schedule of a periodic task. The resulting job is its next occurrence, which has its own id."""
        if len(call.jobs) > 1:
            return Refused(Refusal.PARAMS_INVALID, f"{call.task} is periodic: it can be enqueued only once")
        if call.jobs[0][1] != NO_PARAMS:
            return Refused(Refusal.PARAMS_INVALID, f"{call.task} is periodic: its runs take no arguments")
        refused = self._admission.no_room(0, 0)
        if refused is not None:
            return refused
        job = self._schedule.start(self._roster.specs[call.task], call.delay_ms, now_ms)
        return Refused(Refusal.ALREADY_QUEUED, call.task) if job is None else Accepted([job])

    # --- single jobs and tasks ------------------------------------------------------------------------------------

    def _ask_home(self, asker: Asker, call: Cancel | Retry | Discard | AwaitResult | Save, now_ms: int) -> None:
        self.routing.ask(asker, call, now_ms, to_owner=False)

    def _ask_for_result(self, asker: Asker, call: AwaitResult, now_ms: int) -> None:
        """Wait for a job's result. In the common case the job was just enqueued here, and needs no routing."""
        job, own = call.job, self._shards.own
        shard = own.shard
        is_fresh = (job in shard.ready or job in shard.claims) and job not in shard.memory
        if is_fresh and type(asker) is int and not own.frozen:
            self._waiters.wait(asker, job, cancel=False)
        else:
            self._ask_home(asker, call, now_ms)

    def _ask_owner(self, asker: Asker, call: Call, now_ms: int) -> None:
        self.routing.ask(asker, call, now_ms, to_owner=True)

    def _cancel(self, asker: Asker, call: Cancel, now_ms: int) -> None:
        """Cancel a job of this node, or skip the next occurrence of a schedule."""
        job = call.job
        log = self._shards.holding(job)
        if log is None:
            skipped = self._schedule.skip(job, now_ms)
            delayed = self._shards.delayed
            if skipped and delayed is not None:
                self._answer_when_held(delayed, asker, Did(True))
            else:
                self.answer(asker, Did(False))
        elif not log.shard.allows(job, Done) or job in log.shard.steps.kept:
            self.answer(asker, Did(False))
        elif self.cancel_now(log, job, now_ms):
            self._answer_when_held(log, asker, Did(True))
        else:
            self._waiters.wait(asker, job, cancel=True)

    def cancel_now(self, log: ShardLog, job: JobId, now_ms: int) -> bool:
        """Cancel a live job. Return False if it is assigned or a broadcast: then the run reports decide."""
        shard = log.shard
        state = shard.state(job)
        if state in (State.READY, State.DELAYED, State.DOUBTFUL):
            log.append(Done([job], [_CANCELLED], now_ms))
            return True
        log.append(CancelAsked(job))
        if state is State.SPREAD:
            for part in list(shard.parts[job].open):
                self.cancel_now(log, part, now_ms)
            return False
        executor = shard.records[job].executor
        if executor == self._roster.mine.life:
            self._stop(job)
        elif executor is not None:
            self._outbox.post(executor, Recall(log.id, [job]))
        return False

    def _await_result(self, asker: Asker, call: AwaitResult, now_ms: int) -> None:
        """Answer with the job's result, now or when the job finishes."""
        for log in self._shards.logs:
            if log.shard.steps.jobs and log.shard.step_outcome(call.job) is not None:
                break
            if log.shard.is_live(call.job) and call.job not in log.shard.memory:  # The common case.
                self._waiters.wait(asker, call.job, cancel=False)
                return
        planned = self._schedule.next_round(call.job) is not None
        for log in self._shards:
            if call.job in log.shard.memory:
                log.when_committed(
                    self._limits.backups, partial(self._waiters.on_await, asker, call.job, planned=planned)
                )
                return
        self._waiters.on_await(asker, call.job, planned=planned)

    def _save(self, asker: Asker, call: Save, now_ms: int) -> None:
        """Store a checkpoint, if the caller is the job's current worker."""
        log = self._shards.holding(call.job)
        record = None if log is None else log.shard.record(call.job)
        executor = self._roster.mine.life if isinstance(asker, int) else asker[0]
        if len(call.state) > SAVED_MAX_BYTES:
            self.answer(
                asker, Refused(Refusal.TOO_LARGE, f"a checkpoint of {len(call.state)} bytes, limit {SAVED_MAX_BYTES}")
            )
        elif log is None or record is None or record.executor != executor:
            self.answer(asker, Did(False))
        else:
            # A backup of zhero 0.1.0 cannot apply the entry, so the checkpoint is dropped.
            if self._replication.knows_all(log):
                log.append(Saved(call.job, call.state))
            self._answer_when_held(log, asker, Did(True))

    def _retry(self, asker: Asker, call: Retry, now_ms: int) -> None:
        """Run a dead letter again, or release a doubtful job."""
        log = self._shards.holding(call.job)
        if log is not None and log.shard.allows(call.job, Cleared):
            log.append(Cleared([call.job]))
            self._answer_when_held(log, asker, Did(True))
        else:
            self._on_dead(asker, call.job, Revived)

    def _discard(self, asker: Asker, call: Discard, now_ms: int) -> None:
        """Delete a dead letter."""
        self._on_dead(asker, call.job, LetterDropped)

    def _on_dead(self, asker: Asker, job: JobId, entry: type[Revived] | type[LetterDropped]) -> None:
        log = self._shards.holding(job)
        if log is None:
            self.answer(asker, Refused(Refusal.UNKNOWN_JOB, f"{job:032x}"))
        elif not log.shard.allows(job, entry):
            self.answer(asker, Did(False))
        else:
            step = log.shard.dead[job].header.step
            log.append(LetterDropped(job) if entry is LetterDropped else Revived(job, self._new_target(log, job)))
            if step is not None and entry is Revived and job != step.flow:
                # Do this now, so that the next call for the workflow's result waits for the retry.
                wake(log, step.flow)
            self._answer_when_held(log, asker, Did(True))

    def _new_target(self, log: ShardLog, job: JobId) -> Life | None:
        """Choose a new member for a child job whose member is gone. Return None for any other job."""
        dead = log.shard.dead[job]
        if dead.target is None or dead.target in self._roster:
            return None
        able = [row.life for row in self._roster if dead.header.task in row.specs and row.has_workers]
        return able[0] if able else self._roster.mine.life

    def _stop_task(self, asker: Asker, call: StopTask, now_ms: int) -> None:
        """Stop a task's schedule."""
        refused = self._not_periodic(call.task)
        delayed = self._shards.delayed
        assert delayed is not None
        answer = refused or Did(self._schedule.stop(call.task, "stopped on request"))
        self._answer_when_held(delayed, asker, answer)

    def _start_task(self, asker: Asker, call: StartTask, now_ms: int) -> None:
        """Restart a task's schedule."""
        refused = self._not_periodic(call.task)
        delayed = self._shards.delayed
        assert delayed is not None
        if refused is not None:
            self.answer(asker, refused)
        else:
            started = self._schedule.start(self._roster.specs[call.task], 0, now_ms)
            self._answer_when_held(delayed, asker, Did(started is not None))

    def _not_periodic(self, task: str) -> Refused | None:
        spec = self._roster.specs.get(task)
        if spec is None:
            return Refused(Refusal.UNKNOWN_TASK, task)
        return None if spec.is_periodic else Refused(Refusal.NOT_PERIODIC, task)


def _relayed_bytes(call: Enqueue) -> int:
    """Estimate the size of the call in a frame."""
    return size_of_params(call) + 25 * len(call.jobs) + 100 * len(call.steps)
