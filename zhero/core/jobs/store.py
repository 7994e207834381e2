"""Where the jobs of a shard are kept, and what is known of each.

A live job is in one place, and is there no more than it has to be. One that nobody has claimed yet is bytes under an
integer, unseen by the garbage collector: number of its header, when it was enqueued, when it is due, its params. A
`Record` exists from its first claim to its end; but most jobs end without anything else having happened to them, so
those that were lent for the first time, and of which nobody has asked more, stay bytes with one `Claim` for all that
were lent together. `records` makes their records.

Of a job that has ended only a dead letter is left, or what `History` remembers; the next round of a schedule may be due
then (`Schedules`). How many jobs there are in each state and with each executor, and how large they are, is counted
along.

Bounds: `Limits` names one for each container. The checks are the invariants.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from ...errors import Bug
from ..limits import Limits
from ..schema.records import HEAD, Claim, EndedAlike, Ending, Parts, Record, UniqueSpan
from ..schema.values import Header, JobId, JobInfo, Life, Outcome, Pace, Place, Progress, ShardName, State, Status
from .headers import Headers
from .history import TOMB_MS, History
from .limited import Limited
from .places import PlaceKey
from .schedules import Schedules
from .steps import Steps
from .unique import UniqueJobs

PACES_MAX_COUNT = 10_000
NAMED_MAX = 1000
"""Names that are over are suffered in so many places, however few jobs are live; else in as many as these."""
INSTANT_MASK = (1 << 48) - 1
"""An instant has six bytes in the head of a queued job."""
_AT_ONCE, _LATEST = bytes(6), b"\xff" * 6
"""When a job is due, as `ready` and `delayed` have it."""
_RAN = frozenset(Status) - {Status.CANCELLED, Status.LOST}


def has_text(info: JobInfo, text: str) -> bool:
    """Whether a job has that text in its params, or in the error of its last run.

    Params of a task that has secret ones are not looked through: who can ask often enough could guess them.
    """
    failure = None if info.outcome is None else info.outcome.failure
    in_error = failure is not None and text in f"{failure.kind}: {failure.message}"
    return in_error or (not info.sensitive and text.encode(errors="replace") in info.params)


def _both(one: Collection[JobId], other: Collection[JobId]) -> list[JobId]:
    fewer, more = (one, other) if len(one) < len(other) else (other, one)
    return [job for job in fewer if job in more]


class Store:
    """The jobs and schedules of one home, as they are now."""

    def __init__(self, name: ShardName, home: Life, epoch: int, limits: Limits) -> None:
        self.name: ShardName = name
        self.home = home
        self.epoch = epoch
        self.limits = limits
        self.ready: dict[JobId, bytes] = {}
        self.delayed: dict[JobId, bytes] = {}
        self._records: dict[JobId, Record] = {}  # claimed once or more, and not ended
        self.claims: dict[JobId, Claim] = {}  # the same, lent once: those whose records nobody has needed yet
        self.claimed: dict[JobId, bytes] = {}  # of those; as in `ready`
        self.dead: dict[JobId, Record] = {}  # oldest first; bound: dead_max_count
        self.parts: dict[JobId, Parts] = {}  # of each record in state SPREAD
        self._schedules = Schedules()
        self.plans = self._schedules.plans
        self.rounds = self._schedules.rounds
        self.headers = Headers()  # of `ready` and `delayed`
        self.memory = History(limits)  # of those that ended
        self.keyed: set[JobId] = set()  # live jobs whose ids are the callers' own
        self.unique = UniqueJobs(self._records)
        self._progress: dict[JobId, Progress] = {}  # of runs that go on; for people, and not copied
        self.steps = Steps()
        self._named: dict[str, JobId] = {}  # key -> the last job of `PLANS` that had it; maybe over
        self.endings: list[Ending | EndedAlike] = []  # since the engine last took them
        self.bytes: int = 0  # params of all live jobs
        self.lent: dict[Life, int] = {}  # executor -> jobs it holds; no zeros
        self._tally = dict.fromkeys(State, 0)  # records by state
        self._limited: Limited | None = None  # until a job that has limits is ready
        self.paces: dict[PlaceKey, int] = {}  # of limits -> ms; the latest last; bound: PACES_MAX_COUNT

    # --- reading ------------------------------------------------------------------------------------------------------

    @property
    def records(self) -> dict[JobId, Record]:
        """All that were claimed once or more and have not ended, in the order of their first claims."""
        if self.claims:
            self._records.update(self._made_of_claims())
            self.claims.clear()
            self.claimed.clear()
        return self._records

    def named(self, key: str) -> JobId | None:
        """The live job of `PLANS` with this key, of several the one that came last."""
        job = self._named.get(key)
        return job if job is not None and job in self._records else None

    def _name(self, record: Record) -> None:
        self._named[record.header.key] = record.job
        if len(self._named) > NAMED_MAX + 2 * len(self._records):
            self._named = {key: job for key, job in self._named.items() if job in self._records}

    def peek(self) -> dict[JobId, Record]:
        """The same for those who only look: what is but claimed goes on without a record."""
        return self._records | self._made_of_claims()

    def record(self, job: JobId) -> Record | None:
        """That of one job: others are made only if it is one of those that have none yet."""
        return (self.records if job in self.claims else self._records).get(job)

    def record_of(self, job: JobId) -> Record:
        """The same for a job that was claimed, and has not ended."""
        return (self.records if job in self.claims else self._records)[job]

    def look_at(self, job: JobId) -> Record | None:
        """The same for those who only look: if it is but claimed, it goes on without a record."""
        return self._made_of_claim(job, self.claims[job]) if job in self.claims else self._records.get(job)

    def claimed_jobs(self) -> list[JobId]:
        """All that have a record, or would have one."""
        return [*self._records, *self.claims]

    def _made_of_claims(self) -> dict[JobId, Record]:
        return {job: self._made_of_claim(job, its) for job, its in self.claims.items()}

    def _made_of_claim(self, job: JobId, its: Claim) -> Record:
        return Record(
            job, its.header, self.claimed[job][HEAD:], its.enqueued_at_ms, State.LENT, 1, 0, its.to, its.due_at_ms
        )

    def __contains__(self, job: JobId) -> bool:
        return (
            job in self.ready or job in self.claims or job in self.delayed or job in self._records or job in self.dead
        )

    def is_live(self, job: JobId) -> bool:
        """Whether it is to run here, or runs."""
        return job in self.ready or job in self.claims or job in self.delayed or job in self._records

    def known(self, jobs: Collection[JobId]) -> list[JobId]:
        """Those that are live, dead letters, or remembered to have ended. Most of the time none is."""
        if len(jobs) > 1 and self._has_none(jobs) and self.memory.has_none(jobs):
            return []
        return [job for job in jobs if job in self or job in self.memory]

    def here(self, jobs: Mapping[JobId, object]) -> set[JobId]:
        """Those that are live, or dead letters. Cost: no call of Python for any."""
        places = (self.ready, self.delayed, self.claims, self._records, self.dead)
        return set[JobId]().union(*[kept.keys() & jobs.keys() for kept in places if kept])

    def never_had(self, jobs: Collection[JobId]) -> bool:
        """Whether none of these is here, or `is_over`: most of the time none is, and that is seen soon."""
        return self._has_none(jobs) and self.memory.has_none(jobs) and self.memory.took_none(jobs)

    def _has_none(self, jobs: Collection[JobId]) -> bool:
        places = (self.ready, self.delayed, self.claims, self._records, self.dead)
        return not any(kept and not kept.keys().isdisjoint(jobs) for kept in places)

    def __len__(self) -> int:
        """Live jobs; dead letters are none."""
        return len(self.ready) + len(self.delayed) + len(self.claims) + len(self._records)

    def live(self) -> Iterator[JobId]:
        """Every live job, in no order that matters."""
        yield from self.ready
        yield from self.delayed
        yield from self._records
        yield from self.claims

    def every(self, *, dead: bool) -> list[JobId]:
        """Every live job, or every dead letter, as it is at this moment."""
        return [*self.dead] if dead else [*self.ready, *self.delayed, *self._records, *self.claims]

    def in_states(self, states: Collection[State]) -> list[JobId]:
        """The live jobs that are in one of these states at this moment. Cost: those jobs, and all that were claimed."""
        places = ((State.READY, self.ready), (State.DELAYED, self.delayed), (State.LENT, self.claims))
        unclaimed = [job for state, jobs in places if state in states for job in jobs]
        return [*unclaimed, *[job for job, record in self._records.items() if record.state in states]]

    def having(self, jobs: Sequence[JobId], text: str) -> list[JobId]:
        """Those of these that have that text in their params or their error: see `has_text`."""
        data, found = text.encode(errors="replace"), list[JobId]()
        for job in jobs:
            held = self.ready.get(job) or self.delayed.get(job)
            if held is not None:
                if held.find(data, HEAD) >= 0 and not self.headers.of(held).sensitive:
                    found.append(job)
            elif (info := self.info(job)) is not None and has_text(info, text):
                found.append(job)
        return found

    def waits_ms(self, now_ms: int) -> int:
        """For how long the one could run already that was ready first, of those that were never claimed; 0: none."""
        held = next(iter(self.ready.values()), None)
        if held is None:
            return 0
        _, enqueued_at_ms, due_at_ms = self._read_head(held)
        return max(1, now_ms - max(enqueued_at_ms, due_at_ms))

    def common(self, other: Store) -> set[JobId]:
        """Live jobs that the other one has as well, in whatever state. Cost: the fewer of the two."""
        places = [[it for it in (one.ready, one.delayed, one.claims, one._records) if it] for one in (self, other)]
        return {job for mine in places[0] for its in places[1] for job in _both(mine, its)}

    def places(self, jobs: Sequence[JobId], task: str | None, last: Place | None = None) -> tuple[int, list[Place]]:
        """Where these stand in lists (`JobInfo.place`): those of that task, without parents of parts.

        Cost: a fifth of a us for a job that nobody has claimed and that stands behind `last`, so that a million can be
        looked through.

        Args:
            last: where those that stand behind it are of no interest; some of them may be told all the same.

        Returns:
            How many there are, and the places.
        """
        ready, delayed = self.ready, self.delayed
        numbers = None if task is None else self.headers.numbers_of(task)
        until = _LATEST if last is None or last[0] < 0 else last[0].to_bytes(6)
        places: list[Place] = []
        count = 0
        for job in jobs:
            held = ready.get(job) or delayed.get(job)
            if held is not None:
                if numbers is None or held[:4] in numbers:
                    count += 1
                    at = held[10:HEAD]
                    if at == _AT_ONCE:
                        at = held[4:10]
                    if at <= until:  # bytes of one length compare as the numbers do
                        places.append((int.from_bytes(at), job))
                continue
            info = self.info(job)
            if info is not None and info.state is not State.SPREAD and task in (None, info.task):
                count += 1
                places.append(info.place)
        return count, places

    def state(self, job: JobId) -> State:
        if job in self.ready:
            return State.READY
        if job in self.delayed:
            return State.DELAYED
        if job in self.claims:
            return State.LENT
        record = self._records.get(job)
        if record is not None:
            return record.state
        return State.DEAD if job in self.dead else State.ABSENT

    def count(self, state: State) -> int:
        """Jobs in that state."""
        if state is State.READY:
            return len(self.ready) + self._tally[state]
        if state is State.DELAYED:
            return len(self.delayed) + self._tally[state]
        return len(self.dead) if state is State.DEAD else self._tally[state]

    @property
    def has_ready(self) -> bool:
        """Whether any job is ready, in line or not yet."""
        return bool(self.ready or self._tally[State.READY])

    def is_over(self, job: JobId) -> bool:
        """Whether it is not here, and is known to have been."""
        return job not in self and (job in self.memory or self.memory.was_taken(job))

    def round_of(self, record: Record) -> int:
        """Number of the round that a live job, or the one it is a part of, is; else 0."""
        return self.rounds.get(record.parent or record.job, ("", 0))[1]

    def header_of(self, job: JobId) -> Header:
        """That of a job which waits here."""
        held = self.ready.get(job) or self.delayed.get(job)
        return self.record_of(job).header if held is None else self.headers.of(held)

    def info(self, job: JobId) -> JobInfo | None:
        """The job as it is now, or its dead letter."""
        record = self.record(job) or self.dead.get(job)
        if record is None:
            held, state = self.ready.get(job), State.READY
            if held is None:
                held, state = self.delayed.get(job), State.DELAYED
            if held is None:
                return None
            record = self._unpack(job, held, state)
        header, outcome = record.header, record.outcome
        waits_for: tuple[str, ...] = ()
        parent, progress = record.parent, self._progress.get(job)
        if header.step is not None:
            outcome = self.step_outcome(job) or outcome
            if outcome is not None and outcome.result:
                outcome = replace(outcome, result=b"")
            waits_for = self.steps.awaited(record, self._records)
            if header.step.number:
                parent = header.step.flow
            else:
                progress = self.steps.progress(job)
        return JobInfo(
            job=job,
            task=header.task,
            scope=header.scope,
            state=record.state,
            priority=header.priority,
            params=record.params,
            attempt=record.attempt,
            tries=record.tries,
            enqueued_at_ms=record.enqueued_at_ms,
            run_at_ms=record.due_at_ms,
            started_at_ms=record.started_at_ms,
            home=self.home,
            node=record.executor or record.target,
            parent=parent,
            number=self.round_of(record),
            outcome=outcome,
            sensitive=header.sensitive,
            key=header.key,
            ended_at_ms=record.ended_at_ms,
            progress=progress,
            waits_for=waits_for,
            carried=header.carried,
        )

    def step_outcome(self, job: JobId) -> Outcome | None:
        """Of a step of a flow: how it has succeeded, or that it is not to run as the flow has failed; None: neither."""
        record = self._records.get(job)
        if record is None or record.header.step is None:
            return None
        if record.is_kept:
            return record.outcome
        failed = self.dead.get(record.header.step.flow) if record.waits else None
        if failed is None:
            return None
        return Outcome(Status.CANCELLED, failure=None if failed.outcome is None else failed.outcome.failure)

    def over_count(self) -> int:
        """Live jobs that to people have ended: steps of flows that have succeeded, or whose flow has ended."""
        steps, live = self.steps, self._records
        over = {job for flow, jobs in steps.jobs.items() if flow not in live for job in jobs if job in live}
        return len(over.union(steps.kept))

    def _look(self, job: JobId) -> tuple[Header, bytes] | None:
        """Header and params of a job that is ready, lent, or was."""
        held = self.ready.get(job) or self.claimed.get(job)
        if held is not None:
            return self.headers.of(held), held[HEAD:]
        record = self._records.get(job)
        return None if record is None else (record.header, record.params)

    def _is_lent(self, job: JobId) -> bool:
        record = self._records.get(job)
        return job in self.claims if record is None else record.executor is not None

    # --- changing -----------------------------------------------------------------------------------------------------

    def note_started(self, job: JobId, now_ms: int) -> Record | None:
        """The executor says that it has begun: for people only, no entry. None: it has moved on."""
        record = self.record(job)
        if record is None or record.state is not State.LENT:
            return None
        self._move(record, State.RUNNING)
        record.started_at_ms = now_ms
        return record

    def note_progress(self, job: JobId, executor: Life, progress: Progress) -> None:
        """The executor says how far it is: the same."""
        record = self.record(job)
        if record is not None and record.executor == executor:
            self._progress[job] = progress

    def _record(self, job: JobId) -> Record:
        """The record of a live job, made now if it had none."""
        record = self.records.get(job)
        if record is None:
            held, state = self.ready.pop(job, None), State.READY
            if held is None:
                held, state = self.delayed.pop(job), State.DELAYED
            record = self.records[job] = self._unpack(job, held, state)
            self._tally[state] += 1
        return record

    def _unpack(self, job: JobId, held: bytes, state: State) -> Record:
        header, enqueued_at_ms, due_at_ms = self._read_head(held)
        return Record(job, header, held[HEAD:], enqueued_at_ms, state, due_at_ms=due_at_ms)

    def _read_head(self, held: bytes) -> tuple[Header, int, int]:
        """Header, enqueued at ms, due at ms."""
        head = int.from_bytes(held[:HEAD])
        return self.headers.by_number[head >> 96], head >> 48 & INSTANT_MASK, head & INSTANT_MASK

    def _move(self, record: Record, to: State) -> None:
        self._tally[record.state] -= 1
        self._tally[to] += 1
        record.state = to

    def _lend_to(self, record: Record, to: Life) -> None:
        record.executor = to
        self.lent[to] = self.lent.get(to, 0) + 1

    def _take_back(self, record: Record) -> Life | None:
        """Nobody holds it any more.

        Returns:
            Who did.
        """
        executor, record.executor = record.executor, None
        if self._progress:
            self._progress.pop(record.job, None)
        self._give_back(executor, 1)
        return executor

    def keep_paces(self, paces: Iterable[Pace]) -> None:
        """Whoever is home of the shard next goes on from there."""
        for name, value, until_ms in paces:
            self.paces[name, value] = max(until_ms, self.paces.pop((name, value), 0))
            if len(self.paces) > PACES_MAX_COUNT:
                del self.paces[next(iter(self.paces))]
            if self._limited is not None:
                self._limited.hear_pace((name, value), until_ms)

    def _come_back(self, record: Record, *, has_begun: bool = True) -> None:
        """The same for one that is to run again."""
        if self._limited is not None and record.header.limits:
            self._limited.leave(record.job, comes_back=True, has_begun=has_begun)
        self._take_back(record)

    def _give_back(self, executor: Life | None, count: int) -> None:
        """It holds so many fewer."""
        if executor is not None:
            left = self.lent[executor] - count
            if left:
                self.lent[executor] = left
            else:
                del self.lent[executor]

    def _close_alike(self, ended: EndedAlike, size: int) -> None:
        """The same as `_close` for lent jobs that are alike, and have left their places: no parts, and no rounds.

        `size`: of all their params.
        """
        jobs, header, at_ms = ended.jobs, ended.header, ended.at_ms
        if header is None:
            return
        if self._limited is not None and header.limits:
            for job in jobs:
                self._limited.leave(job)
        count = len(jobs)
        for record in ended.records:
            if record.state is State.RUNNING:
                self._tally[State.RUNNING] -= 1
                self._tally[State.LENT] += 1
        self._tally[State.LENT] -= count
        self.bytes -= size
        self._give_back(ended.executor, count)
        if self._progress:
            for job in jobs:
                self._progress.pop(job, None)
        if self.keyed:
            for job in jobs:
                if job in self.keyed:
                    self.keyed.remove(job)
                    self.memory.keep_id(job, at_ms)
        if header.result_ttl_ms < TOMB_MS:
            for job in jobs:
                self.memory.entomb(job, at_ms)
        if header.result_ttl_ms > 0:
            self.memory.keep_all(jobs, ended.outcomes, at_ms, header.result_ttl_ms)
        if header.unique is not None:
            for record, outcome in zip(ended.records, ended.outcomes, strict=False):
                self._leave_unique(record, outcome, at_ms)
        self.endings.append(ended)

    def _close(self, record: Record, outcome: Outcome, at_ms: int) -> Ending:
        """The job is live no more: its outcome is kept, its round is over, its engine hears of it."""
        job = record.job
        number, is_kept = self.round_of(record), record.is_kept
        if is_kept and record.outcome is not None:
            outcome = record.outcome  # a step of a flow that has succeeded: it ends with its flow
        if record.parent:
            self._part_ended(record, outcome)
        if self._limited is not None:
            self._limited.leave(job)
        executor = self._take_back(record)
        record.executor = executor  # for people: who ran it
        del self.records[job]
        self._tally[record.state] -= 1
        self.bytes -= record.size
        parts: dict[Life, Outcome] | None = None
        if record.state is State.SPREAD:
            parts = self.parts.pop(job).ended
        elif record.header.scope == "all" and not record.parent and not record.target and outcome.status in _RAN:
            parts = {}  # it was spread elsewhere: who ran it is not known here, or comes with what is remembered there
        if record.header.result_ttl_ms > 0:
            self.memory.keep(job, outcome, parts, at_ms, record.header.result_ttl_ms)
        if job in self.keyed:
            self.keyed.remove(job)
            self.memory.keep_id(job, at_ms)
        if record.header.result_ttl_ms < TOMB_MS:
            self.memory.entomb(job, at_ms)
        if record.header.unique is not None:
            self._leave_unique(record, outcome, at_ms)
        if record.header.step is not None:
            self.steps.forget(record)
        self._schedules.ended(job, at_ms)
        ending = Ending(record, outcome, at_ms, parts, number)
        if not is_kept:  # else that was told when it had succeeded
            self.endings.append(ending)
        return ending

    def _leave_unique(self, record: Record, outcome: Outcome, at_ms: int) -> None:
        """A job that counts as the same as others has ended; if it has succeeded it may count on for a while."""
        unique = record.header.unique
        if unique is not None and outcome.status is Status.SUCCEEDED:
            until_ms = record.enqueued_at_ms + unique.per_ms
            if until_ms > at_ms:
                self.memory.keep_span(record.job, UniqueSpan(unique.key, until_ms))
        self._let_next_go(record)

    def _let_next_go(self, record: Record) -> None:
        """Whatever has waited for its end comes into line."""
        self.unique.remove(record)

    def _part_ended(self, part: Record, outcome: Outcome) -> None:
        parts = self.parts.get(part.parent)
        if parts is not None and part.job in parts.open:
            parts.ended[parts.open.pop(part.job)] = outcome

    # --- upkeep -------------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Look at every job.

        Raises:
            Bug: an invariant does not hold.
        """
        self._schedules.check()
        records = self.peek()
        self._check_places(records)
        self._check_records(records)
        for parent, parts in self.parts.items():
            if any(part not in records or records[part].parent != parent for part in parts.open):
                raise self._bug(f"a part of {parent:032x} is gone")
        if len(self.dead) > self.limits.dead_max_count or len(self.memory) > self.limits.results_max_count:
            raise self._bug("a bound is broken")

    def _check_places(self, claimed: dict[JobId, Record]) -> None:
        ready, delayed, records, dead = self.ready.keys(), self.delayed.keys(), claimed.keys(), self.dead.keys()
        if len(records) != len(self._records) + len(self.claims) or not self.claims.keys().isdisjoint(self.rounds):
            raise self._bug("a job that is but claimed has a record, or is a round")
        apart = ready.isdisjoint(delayed) and ready.isdisjoint(records) and delayed.isdisjoint(records)
        if not apart or not all(dead.isdisjoint(live) for live in (ready, delayed, records)):
            raise self._bug("a job is in two places")
        for jobs, what in ((self.rounds, "a round is kept"), (self.keyed, "an id counts as live")):
            if any(job not in ready and job not in delayed and job not in records for job in jobs):
                raise self._bug(f"{what} that has ended")

    def _check_records(self, records: dict[JobId, Record]) -> None:
        tally = dict.fromkeys(self._tally, 0)
        lent: dict[Life, int] = {}
        size = sum(len(held) - HEAD for queue in (self.ready, self.delayed) for held in queue.values())
        for record in records.values():
            state, executor = record.state, record.executor
            tally[state] += 1
            size += record.size
            if (state is State.LENT or state is State.RUNNING) != (executor is not None):
                raise self._bug(f"executor and state disagree in {record}")
            if (state is State.SPREAD) != (record.job in self.parts):
                raise self._bug(f"parts and state disagree in {record}")
            if record.parent and (record.parent not in self.parts or record.job not in self.parts[record.parent].open):
                raise self._bug(f"{record} is no open part of its job")
            if executor is not None:
                lent[executor] = lent.get(executor, 0) + 1
        if sum(record.header.unique is not None for record in records.values()) != len(self.unique):
            raise self._bug("jobs that count as the same as others are miscounted")
        if tally != self._tally:
            raise self._bug(f"counted {tally}, kept {self._tally}")
        if lent != self.lent:
            raise self._bug(f"lent {lent}, kept {self.lent}")
        if size != self.bytes:
            raise self._bug("bytes are miscounted")

    def _bug(self, what: str) -> Bug:
        return Bug(f"shard {self.name}: {what}")
