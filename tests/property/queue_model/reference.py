"""A reference model of the queue, written from the manual. It has lists, no cluster and no code in common with zhero.

The manual leaves some choices open, such as which of two tasks goes first. The model therefore does not choose the
next job. `Queue.start` checks each job that the node has started, and `Queue.check_idle` checks that no other job
should have started. Times are in milliseconds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from dataclasses import dataclass, field, fields, replace
from itertools import count

BACKOFF_MS = 105
SNOOZE_MS = 305
RATE_MARGIN = 1.05
LOWER_PRIORITY_EVERY = 16
TURNS_MAX = 4
"""How often the other task may get a shared permit while the first job of a task waits for it.

Each version of a task's code gets its own turn.
"""
PASSES_BEFORE_RESERVING = 4
LOSSES_MAX = 2 * (LOWER_PRIORITY_EVERY + PASSES_BEFORE_RESERVING)
"""How often a job that needs both may lose a slot and a permit in turn."""
WAITING = ("delayed", "ready")
LIVE = (*WAITING, "running")
VIDEO_SLOTS = 1
"""The slots of the queue "video", if the node has named queues. All other queues share the node's `workers`."""


class _Brief:
    def __repr__(self) -> str:
        """Show only the fields that differ from their defaults, to keep failing examples short."""
        values = [(item.name, getattr(self, item.name), item.default) for item in fields(self) if item.repr]
        shown = ", ".join(f"{name}={value!r}" for name, value, default in values if value != default)
        return f"{type(self).__name__}({shown})"


@dataclass(frozen=True, repr=False)
class Limit(_Brief):
    """A limit. `scope` is "key" (one for each value of the argument `key`), "task", "shared" or "cluster"."""

    scope: str
    running: int = 0
    in_order: bool = False
    interval_ms: int = 0
    per: str = "cluster"  # With a single node, a limit per host allows as many jobs as one for the cluster.


@dataclass(frozen=True, repr=False)
class Override(_Brief):
    """Values that replace those of a limit. 0 keeps a value, and a `for_ms` of 0 means no expiry."""

    running: int = 0
    interval_ms: int = 0
    for_ms: int = 0


@dataclass(frozen=True, repr=False)
class Unique(_Brief):
    by_key: bool  # False compares all arguments
    then: str
    per_ms: int = 0
    max_wait_ms: int = 0


@dataclass(frozen=True, repr=False)
class Definition(_Brief):
    in_thread: bool = False
    priority: int = 0
    retries: int = 0
    has_retry_on: bool = False  # only a ConnectionError causes a retry
    times_out: bool = False  # every run exceeds the timeout
    at_most_once: bool = False
    is_sensitive: bool = False
    unique: Unique | None = None
    limits: tuple[Limit, ...] = ()
    queue: str = "default"
    expires_ms: int = 0
    has_handler: bool = False  # has an `on_failure` task


@dataclass(eq=False, repr=False)
class Job(_Brief):
    task: str
    key: int
    text: str
    user: str = ""  # travels with the job as a context variable
    chosen_priority: int | None = None
    chosen_queue: str | None = None
    ids: list[str] = field(default_factory=list)
    state: str = "ready"  # one of LIVE, "blocked" (a workflow step), "dead", or the status of a finished job
    enqueued_at: int = 0
    called_at: tuple[int, int] | None = None  # the time and number of the latest call under "replace" or "again"
    ready_at: int = 0
    line_at: int = 0  # the position in a FIFO limit: the due time of a delayed job, or else the enqueue time
    released_at: int = -1  # when a job that this one had to wait for ended; another job may start in that moment
    expires_ms: int = 0  # the option of the task when the job was enqueued
    expires_at: int | None = None
    tries: int = 0
    attempt: int = 0
    has_failed: bool = False  # whether the last run that has finished has failed
    has_turn: bool = False  # waits for a retry, and blocks the later jobs of its FIFO limits
    was_sensitive: bool = False
    window_rule: Unique | None = None
    was_replaced: bool = False
    is_coordinated: bool = True  # waits on the elected leader, and not on the node that accepted it
    is_cancelled: bool = False
    successor: Job | None = None
    flow: Flow | None = field(default=None, repr=False)
    previous: str | None = None  # the result of the previous workflow step
    result: str | None = None
    skipped_turns: int = 0
    losses: list[str] = field(default_factory=list, repr=False)  # "slot" and "permit" in turn
    lost_permits: int = 0  # how many jobs have started under one of its limits while it was ready


@dataclass(eq=False)
class Flow:
    """A chain of steps, each of which takes the result of the previous one, and an optional cleanup step."""

    chain: list[Job]
    cleanup: Job | None
    run_on: str
    id: str = ""
    is_cancelled: bool = False


def _is_newer(job: Job, other: Job) -> bool:
    if None not in (job.called_at, other.called_at):
        return job.called_at > other.called_at
    return job.enqueued_at > other.enqueued_at


Pool = tuple[str, str, int]
"""The jobs that count against one limit: the limit's scope, and the task and key if they matter."""


def pool_of(scope: str, task: str, key: int) -> Pool:
    return scope, task if scope in ("key", "task") else "", key if scope == "key" else 0


class Queue:
    def __init__(self, tasks: dict[str, Definition], workers: int, has_queues: bool = False) -> None:
        self.tasks = tasks
        self.has_queues = has_queues
        self.handled: list[tuple[str, str]] = []  # the task and the text of each job whose handler must have run
        self.workers = workers
        self.now = 0
        self.jobs: list[Job] = []
        self.flows: list[Flow] = []
        self.pauses: list[tuple[str, int | None]] = []  # the task, and the key or None for all keys
        self.overrides: dict[Pool, tuple[Override, int]] = {}  # each with its start; the key 0 stands for all keys
        self.rate_starts: list[tuple[Pool, int]] = []
        self.limit_pauses: list[tuple[Pool, int]] = []  # the pool that `TooMany` has paused, and the end
        self.changed_at = 0  # the last deploy or restart, after which a rate limit may start slowly
        self.restarted_at = 0
        # Priorities apply among the jobs that compete for the same slots, so the key is `uses_video_slots`.
        self.start_counts: Counter[bool] = Counter()
        self.inversion_counts: Counter[bool] = Counter()
        self._call_numbers = count()
        self._pools: dict[tuple[str, int], dict[Pool, Limit]] = {}  # a cache, by task and key

    # --- options, which always come from the current definition -------------------------------------------------------

    def priority(self, job: Job) -> int:
        return self.tasks[job.task].priority if job.chosen_priority is None else job.chosen_priority

    def queue(self, job: Job) -> str:
        return job.chosen_queue or self.tasks[job.task].queue

    def uses_video_slots(self, job: Job) -> bool:
        return self.has_queues and self.queue(job) == "video"

    def is_sensitive(self, job: Job) -> bool:
        return job.was_sensitive or self.tasks[job.task].is_sensitive

    def pools(self, job: Job) -> dict[Pool, Limit]:
        if (job.task, job.key) not in self._pools:
            limits = {pool_of(limit.scope, job.task, job.key): limit for limit in self.tasks[job.task].limits}
            limits.setdefault(pool_of("task", job.task, 0), Limit("task"))  # Only an override gives it values.
            limits = {pool: self._overridden(limit, pool) for pool, limit in limits.items()}
            self._pools[job.task, job.key] = {pool: it for pool, it in limits.items() if it != Limit("task")}
        return self._pools[job.task, job.key]

    def _overridden(self, limit: Limit, pool: Pool) -> Limit:
        for target in ((*pool[:2], 0), pool):
            override, _ = self.overrides.get(target, (Override(), 0))
            running = limit.running if limit.in_order else override.running or limit.running
            interval_ms = (override.interval_ms or limit.interval_ms) if limit.per == "cluster" else 0
            limit = replace(limit, running=running, interval_ms=interval_ms)
        return limit

    def duplicates(self, job: Job, *states: str) -> list[Job]:
        """Return the jobs in `states` that have the same unique key as `job`, oldest first."""
        rule = self.tasks[job.task].unique
        if rule is None or job.flow is not None:
            return []
        same_key = [other for other in self.in_state(*states) if other.key == job.key and other.task == job.task]
        return [other for other in same_key if other.flow is None and (rule.by_key or other.text == job.text)]

    # --- calls --------------------------------------------------------------------------------------------------------

    def enqueue(self, job: Job, delay_ms: int, waited_ms: int = 0) -> Job:
        """Add a job, and return it. If it is a duplicate, return the existing job instead.

        `waited_ms` is the time that the call has spent in the inbox.
        """
        rule = self.tasks[job.task].unique
        overdue_ms, delay_ms = max(0, waited_ms - delay_ms), max(0, delay_ms - waited_ms)
        if rule is not None and rule.max_wait_ms:
            delay_ms = min(delay_ms, rule.max_wait_ms)
        job.was_sensitive, job.enqueued_at = self.tasks[job.task].is_sensitive, self.now
        self._set_deadline(job, job.expires_ms or self.tasks[job.task].expires_ms, self.now + delay_ms - overdue_ms)
        job.is_coordinated = bool(delay_ms or rule or self.pools(job))
        if rule is not None and rule.then in ("keep", "raise"):
            if kept := self._kept(job):
                return kept[0]
            job.window_rule = rule
        elif rule is not None:
            job.called_at = self.now - waited_ms, next(self._call_numbers)
        if rule is None or rule.then in ("keep", "raise") or self._is_void(job):
            self.jobs.append(job)
            self._wait(job, self.now + delay_ms)
            return job
        older = [other for other in self.duplicates(job, *LIVE, "dead") if other.successor is None]
        older = [other for other in older if not self._is_void(other)]
        newest = self._newest(job)
        older = [other for other in older if not self._stands_by(other)]
        if newest and newest[0].state in WAITING:
            job = self._replace(newest[0], job, rule, delay_ms, overdue_ms)
        else:
            self.jobs.append(job)
            self._wait(job, self.now + delay_ms)
        for other in older:
            if other is not job and (other.state in WAITING or not _is_newer(job, other)):
                other.successor = job
                if other.state in WAITING:
                    self._merge(other)
        return job

    def _can_run(self, job: Job) -> bool:
        """Return whether a job may still start or succeed. No other job takes the place of a duplicate."""
        is_late = job.expires_at is not None and job.expires_at <= max(self.now, job.ready_at)
        return not (job.is_cancelled or (job.state in WAITING and is_late))

    def _is_void(self, job: Job) -> bool:
        return job.state in LIVE and not job.tries and not self._can_run(job)

    def _newest(self, job: Job) -> list[Job]:
        """Return the unfinished job that has the latest arguments for the key of `job`, if there is one."""
        newest: list[Job] = []
        for other in self.duplicates(job, *LIVE):
            if other.successor is None and not self._is_void(other) and not (newest and _is_newer(newest[0], other)):
                newest = [other]
        return newest

    def _newer(self, job: Job) -> Job | None:
        """Return the unfinished job whose arguments take the place of those of `job`."""
        rule = self.tasks[job.task].unique
        if rule is None or rule.then in ("keep", "raise"):
            return None
        return next((other for other in self._newest(job) if _is_newer(other, job)), None)

    def _kept(self, job: Job) -> list[Job]:
        """Return the jobs that make `job` a duplicate under the rules "keep" and "raise"."""
        rule = self.tasks[job.task].unique
        if rule is None or rule.then not in ("keep", "raise"):
            return []
        succeeded = [
            other
            for other in self.duplicates(job, "succeeded")
            if other.window_rule is not None
            and other.window_rule.by_key == rule.by_key
            and self.now < other.enqueued_at + other.window_rule.per_ms
        ]
        succeeded.sort(key=lambda other: other.enqueued_at + other.window_rule.per_ms)
        return [other for other in self.duplicates(job, *LIVE) if self._can_run(other)] or succeeded[-1:]

    def _replace(self, job: Job, new: Job, rule: Unique, delay_ms: int, overdue_ms: int) -> Job:
        due_at = self.now + delay_ms
        if rule.max_wait_ms:
            due_at = max(self.now, min(due_at, job.enqueued_at + rule.max_wait_ms))
        if job.attempt and job.state == "delayed":  # A replacement does not shorten the backoff.
            due_at = max(due_at, job.ready_at)
        job.text, job.user, job.chosen_priority = new.text, new.user, new.chosen_priority
        job.tries, job.was_sensitive, job.window_rule = 0, new.was_sensitive, None
        job.called_at = new.called_at
        job.was_replaced = True
        job.chosen_queue = new.chosen_queue
        self._set_deadline(job, new.expires_ms, due_at - overdue_ms)
        self._wait(job, due_at)
        return job

    def _set_deadline(self, job: Job, expires_ms: int, due_at: int) -> None:
        job.expires_ms, job.expires_at = expires_ms, due_at + expires_ms if expires_ms else None

    def _release_step(self, step: Job) -> None:
        self._set_deadline(step, step.expires_ms, self.now)
        self._wait(step, self.now)

    def _merge(self, job: Job) -> None:
        """Finish a superseded job in place of running it again. Its ids now refer to the newer job."""
        successor = job.successor
        while successor.state == "merged":
            successor = successor.successor
        if successor.state in ("cancelled", "expired") and job.has_failed:
            self._end(job, "dead")
            return
        successor.ids += job.ids
        job.state, job.ids = "merged", []
        self._release_followers(job)

    def enqueue_flow(self, flow: Flow) -> None:
        self.flows.append(flow)
        for step in filter(None, (*flow.chain, flow.cleanup)):
            step.flow, step.state, step.enqueued_at = flow, "blocked", self.now
            step.expires_ms = self.tasks[step.task].expires_ms
            self.jobs.append(step)
        self._release_step(flow.chain[0])

    def cancel(self, job: Job) -> bool:
        if job.state == "running" and self.tasks[job.task].in_thread:
            job.is_cancelled = True
            return True
        if job.state not in (*LIVE, "blocked"):
            return False
        self._end(job, "cancelled")
        return True

    def cancel_flow(self, flow: Flow) -> None:
        flow.is_cancelled = True
        for step in flow.chain[::-1]:
            self.cancel(step)

    def retry(self, job: Job) -> bool:
        if job.state != "dead" or job.successor or self._newer(job) or self._kept(job):
            return False
        job.tries, job.is_cancelled, job.expires_at = 0, False, None
        self._wait(job, self.now)
        return True

    def resume(self, task: str, key: int | None) -> None:
        self.pauses = [pause for pause in self.pauses if pause != (task, key)]

    def lift_limit_pauses(self, task: str) -> bool:
        """Lift the pauses of the task's limits, as `resume` does if no user has paused the task."""
        pools = {pool for key in (1, 2) for pool in self.pools(Job(task, key, ""))}
        lifted = [pause for pause in self.limit_pauses if pause[0] in pools and self.now < pause[1]]
        self.limit_pauses = [pause for pause in self.limit_pauses if pause not in lifted]
        return bool(lifted)

    def set_override(self, target: Pool, override: Override | None) -> None:
        """Replace an override or, with None, remove it."""
        self.overrides.pop(target, None)
        if override is not None:
            self.overrides[target] = override, self.now
        self._change_limits()

    def _change_limits(self) -> None:
        self.changed_at = self.now
        self._pools.clear()
        # A rate limit that a deploy removes forgets its starts, even if a later deploy adds it again.
        pools = [self.pools(Job(name, key, "")) for name in self.tasks for key in (1, 2)]
        rates = {pool for limits in pools for pool, limit in limits.items() if limit.interval_ms}
        self.rate_starts = [start for start in self.rate_starts if start[0] in rates]

    def deploy(self, task: str, definition: Definition) -> None:
        self.tasks[task] = definition
        self._change_limits()
        for job in self.in_state(*WAITING, "dead"):
            if job.task == task and job.attempt:
                self._give_way(job)

    def _give_way(self, job: Job) -> None:
        """Keep a job that has run before from running again after a newer one."""
        newer = self._newer(job)
        if self._stands_by(job):
            self._release_followers(job)
        elif newer is not None and newer.state == "running":
            job.successor = job.successor or newer
        if job.successor is not None and job.state in WAITING:
            self._merge(job)

    def _stands_by(self, job: Job) -> bool:
        """Return whether a job keeps its retries, but may not use them, because a newer job has not started yet."""
        if job.state not in WAITING or not job.attempt or job.successor is not None:
            return False
        return (newer := self._newer(job)) is not None and newer.state in WAITING

    def restart(self) -> None:
        """Interrupt the running jobs, which run again without using a retry."""
        self.changed_at = self.restarted_at = self.now
        for job in self.jobs:
            job.skipped_turns = 0
        for job in self.in_state("running"):
            if self.tasks[job.task].at_most_once:
                job.tries, job.has_failed = job.tries + 1, False
                self._end(job, "dead")
            else:
                job.expires_at = None
                self._run_again(job, 0)

    def advance_to(self, now: int, *, is_stopped: bool = False) -> None:
        """Move the clock. A stopped node ends no expired job until it has read its inbox."""
        self.now = now
        for target, (override, since) in [*self.overrides.items()]:
            if override.for_ms and since + override.for_ms <= now:
                self.set_override(target, None)
        if is_stopped:
            self.changed_at = self.restarted_at = now
        for job in self.in_state("delayed"):
            if job.ready_at <= now:
                job.state = "ready"
                if any(until == job.ready_at for _, until in self.limit_pauses) or self._is_due_as_rate_opens(job):
                    job.released_at = now  # The job becomes due in the moment in which its limit opens for all jobs.
        for job in self.in_state("ready"):
            if job.expires_at is not None and job.expires_at <= now and not is_stopped:
                self._end(job, "dead" if job.has_failed else "expired")

    def _is_due_as_rate_opens(self, job: Job) -> bool:
        """Return whether a rate may release a job that shares a limit with `job`, just as `job` becomes due."""
        if self.now > job.ready_at + 1:  # The node rounds a delay up to the next millisecond.
            return False
        rivals = [it for it in self.in_state("ready") if it is not job and self.pools(it).keys() & self.pools(job)]
        # A rate opens one interval after its last start or, if the node does not trust that time, after a restart.
        starts = [
            (at, limit.interval_ms)
            for rival in rivals
            for pool, limit in self.pools(rival).items()
            for at in [self.restarted_at, *[at for started, at in self.rate_starts if started == pool][-1:]]
        ]
        return any(0 < interval_ms <= self.now - at <= interval_ms * RATE_MARGIN for at, interval_ms in starts)

    def in_state(self, *states: str) -> list[Job]:
        return [job for job in self.jobs if job.state in states]

    def _wait(self, job: Job, due_at: int) -> None:
        job.state, job.ready_at, job.skipped_turns = "delayed" if due_at > self.now else "ready", due_at, 0
        job.line_at = due_at if due_at > self.now else job.enqueued_at

    # --- runs ---------------------------------------------------------------------------------------------------------

    def finish(self, job: Job, how: str) -> None:
        """End a run. `how` names what the function returns or raises."""
        task = self.tasks[job.task]
        how = "timeout" if task.times_out and how.startswith(("connection error", "bug")) else how
        if how == "return" or (how == "return unsendable" and (job.flow is None or job is job.flow.cleanup)):
            job.result = f"result of {job.text}" if how == "return" else None
            self._end(job, "succeeded")
        elif job.is_cancelled and how not in ("timeout", "return unsendable"):
            self._end(job, "cancelled")
        elif how in ("snooze", "too many"):
            if how == "too many":
                self.limit_pauses += [(pool, self.now + SNOOZE_MS) for pool in self._pools_to_pause(job)]
            job.expires_at, job.has_failed = None, False
            self._run_again(job, SNOOZE_MS)
        else:
            job.tries, job.has_failed = job.tries + 1, True
            may_retry = how.startswith("connection error") or (how in ("bug", "timeout") and not task.has_retry_on)
            if not may_retry or job.tries > task.retries:
                self._end(job, "dead")
            elif job.is_cancelled:
                self._end(job, "cancelled")
            else:
                self._run_again(job, BACKOFF_MS)

    def _pools_to_pause(self, job: Job) -> list[Pool]:
        """Return the job's rate limits or, if it has none, its most specific limit."""
        pools = {pool: limit for pool, limit in self.pools(job).items() if limit.scope != "cluster"}
        rates = [pool for pool, limit in pools.items() if limit.interval_ms]
        by_specificity = [pool for scope in ("key", "task", "shared") for pool in rates or pools if pool[0] == scope]
        return rates if rates and by_specificity[0][0] != "key" else by_specificity[:1]

    def _run_again(self, job: Job, delay_ms: int) -> None:
        job.has_turn = True
        self._wait(job, self.now + delay_ms)
        self._give_way(job)

    def _release_followers(self, job: Job) -> None:
        steps = [] if job.flow is None else [*job.flow.chain, job.flow.cleanup]
        followers = [other for other in self.duplicates(job, "ready") if not self._stands_by(other)]
        for other in filter(None, [*steps, *followers[:1]]):
            other.released_at = self.now

    def _end(self, job: Job, state: str) -> None:
        job.state, job.has_turn = state, False
        self._release_followers(job)
        if state == "dead" and self.tasks[job.task].has_handler:
            self.handled.append((job.task, job.text))
        if state == "dead":
            job.tries = max(job.tries, 1)
            self._give_way(job)
        flow = job.flow
        if flow is None or job is flow.cleanup:
            return
        for step in flow.chain[flow.chain.index(job) + 1 :]:
            if state == "succeeded" and not flow.is_cancelled:
                step.previous = job.result
                self._release_step(step)
                break
            step.state = "cancelled"
        if flow.cleanup is not None and not any(step.state in (*LIVE, "blocked") for step in flow.chain):
            if flow.run_on == "ended" or any(step.state in ("dead", "expired") for step in flow.chain):
                self._release_step(flow.cleanup)
            else:
                flow.cleanup.state = "skipped"

    def start(self, job: Job, assigned: Container[Job] = ()) -> None:
        """Check that the job may start now, and start it. The jobs in `assigned` start in the same moment."""
        obstacle = self._obstacle(job, self.in_state("running"), is_strict=False)
        assert obstacle is None, f"a job started although {obstacle}: {job}"
        self.start_counts[self.uses_video_slots(job)] += 1
        rivals = [other for other in self._must_start() if other is not job and other.released_at < self.now]
        if self.now > self.changed_at:  # After a restart, an interrupted job becomes ready a moment later.
            self._check_order(job, [other for other in rivals if other not in assigned])
        self._count_losses(job)
        self.rate_starts += [(pool, self.now) for pool, limit in self.pools(job).items() if limit.interval_ms]
        standby = [other for other in self.duplicates(job, *WAITING) if self._stands_by(other)]
        job.state, job.attempt, job.has_turn = "running", job.attempt + 1, False
        for other in standby:
            if _is_newer(job, other):
                other.successor = job
                self._merge(other)
        task = self.tasks[job.task]
        for other in self.duplicates(job, "running", "dead"):
            if task.unique.then in ("replace", "again") and _is_newer(job, other):
                other.successor = other.successor or job

    def _count_losses(self, job: Job) -> None:
        """Check that waiting is bounded, for the jobs that need the slot or a permit that `job` takes."""
        for other in self.in_state("ready"):
            takes_permit = not self.pools(job).keys().isdisjoint(self.pools(other))
            other.lost_permits += other is not job and takes_permit
            is_blocked = self._is_paused(other) or self._waits_for_duplicate(other)
            if is_blocked or (other.task, self.queue(other)) == (job.task, self.queue(job)):
                other.losses.clear()
            elif takes_permit != (self.uses_video_slots(job) == self.uses_video_slots(other)):
                loss = "permit" if takes_permit else "slot"
                other.losses += [] if other.losses[-1:] == [loss] else [loss]
                assert len(other.losses) <= LOSSES_MAX, f"a job starves: {other}"

    def _may_hold_reservations(self, running: list[Job]) -> list[Job]:
        """Return the jobs that may have reserved their permits. A job that ran when one arrived has passed it too."""
        jobs = [job for job in self.in_state("ready") if job.lost_permits + 1 >= PASSES_BEFORE_RESERVING]
        return [job for job in jobs if not self._is_paused(job) and self._obstacle(job, running, is_strict=False)]

    def _check_order(self, job: Job, rivals: list[Job]) -> None:
        """Check that no job that could also have started should have gone first."""
        pools = self.pools(job)
        rivals = [other for other in rivals if self.queue(other) == self.queue(job)]  # Queues take turns.
        if not pools:  # Without a limit, there is no order between the jobs of the leader and those of a node.
            recent = [other for other in rivals if min(job.enqueued_at, other.enqueued_at) >= self.changed_at]
            rivals = [other for other in recent if other.is_coordinated == job.is_coordinated]
        same_pools = [other for other in rivals if self.pools(other) == pools]
        if any(self.priority(other) > self.priority(job) for other in same_pools):
            is_video = self.uses_video_slots(job)
            self.inversion_counts[is_video] += 1
            turn_count = self.start_counts[is_video] // LOWER_PRIORITY_EVERY
            assert self.inversion_counts[is_video] <= turn_count, f"started too early: {job}"
        equals = [other for other in rivals if self.priority(other) == self.priority(job)]
        for other in equals:
            if other.task == job.task:
                # Jobs from different deploys take turns, and a job that is retried or replaced may keep its place.
                is_comparable = self.changed_at <= min(job.enqueued_at, other.enqueued_at) and other in same_pools
                is_comparable &= job.previous is None and other.previous is None  # So do steps that take results.
                is_later = max(other.ready_at, other.released_at) < job.ready_at and other.line_at < job.line_at
                assert not (is_comparable and is_later) or job.attempt or job.was_replaced, f"{job} overtook {other}"
            elif any(pool in pools and not limit.in_order for pool, limit in self.pools(other).items()):
                other.skipped_turns += 1
                assert other.skipped_turns <= TURNS_MAX, f"another task keeps the shared limit from {other}"
        for other in self.jobs:
            if other.task == job.task:
                other.skipped_turns = 0

    def check_accounted_for(self) -> None:
        """Check that all accepted work was done, cancelled, reported as expired or failed, or replaced."""
        assert not self.in_state(*LIVE, "blocked"), f"jobs never finish: {self.in_state(*LIVE, 'blocked')}"

    def check_idle(self) -> None:
        """Check that no waiting job could start."""
        jobs = self._must_start()
        assert not jobs, f"a job should have started: {jobs[0]}"

    def _must_start(self) -> list[Job]:
        """Return the jobs that nothing may delay."""
        running = self.in_state("running")
        jobs = [job for job in self.in_state("ready") if self._obstacle(job, running, is_strict=True) is None]
        holders = self._may_hold_reservations(running) if any(map(self.pools, jobs)) else []
        return [
            job
            for job in jobs
            if all(other is job or self.pools(other).keys().isdisjoint(self.pools(job)) for other in holders)
        ]

    def _obstacle(self, job: Job, running: list[Job], *, is_strict: bool) -> str | None:
        """Return why a job cannot start now, or None. With `is_strict`, the margins of rates and order count too."""
        if job.state != "ready":
            return f"it is {job.state}"
        if self._is_paused(job):
            return "it is paused"
        # A thread gives up its worker slot at the timeout.
        busy = [it for it in running if not (self.tasks[it.task].in_thread and self.tasks[it.task].times_out)]
        is_video = self.uses_video_slots(job)
        if sum(self.uses_video_slots(it) == is_video for it in busy) >= (VIDEO_SLOTS if is_video else self.workers):
            return "all workers are busy"
        if self._waits_for_duplicate(job):
            return "a job with its unique key has to finish first"
        for pool, limit in self.pools(job).items():
            if 0 < (1 if limit.in_order else limit.running) <= sum(pool in self.pools(other) for other in running):
                return f"the limit {pool} is used up"
            if any(paused == pool and self.now < until for paused, until in self.limit_pauses):
                return f"the limit {pool} is paused"
            starts = [at for started, at in self.rate_starts if started == pool] + [self.changed_at] * is_strict
            if starts and self.now < max(starts) + limit.interval_ms * (RATE_MARGIN if is_strict else 1):
                return f"the rate of {pool} is used up"
            if limit.in_order and any(self._is_ahead(other, job, pool, is_strict=is_strict) for other in self.jobs):
                return f"it is not first in {pool}"
        return None

    def _is_paused(self, job: Job) -> bool:
        return (job.task, None) in self.pauses or (job.task, job.key) in self.pauses

    def _waits_for_duplicate(self, job: Job) -> bool:
        rule = self.tasks[job.task].unique
        if rule is None or rule.then != "again" or self._stands_by(job):
            return self._stands_by(job)
        # The calls from the inbox have the same enqueue time, so the order of the list decides.
        line = [other for other in self.duplicates(job, *LIVE) if not self._stands_by(other)]
        return job in line[1:] or any(other.state == "running" for other in line if other is not job)

    def _is_ahead(self, other: Job, job: Job, pool: Pool, *, is_strict: bool) -> bool:
        """Return whether `other` comes before `job` in a FIFO limit."""
        if other is job or other.state not in WAITING or pool not in self.pools(other) or self._stands_by(other):
            return False
        if job.has_turn or other.has_turn:
            return other.has_turn and (is_strict or not job.has_turn)
        if other.state != "ready" or (other.task, other.key) in self.pauses or self._waits_for_duplicate(other):
            return False
        if other.released_at == self.now and not is_strict:
            return False
        own, others = (-self.priority(job), job.line_at), (-self.priority(other), other.line_at)
        return others <= own if is_strict else others < own
