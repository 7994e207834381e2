"""The random calls that enqueue, cancel, await and inspect jobs.

A `Workload` generates random calls and remembers the replies, so that later calls refer to jobs that exist.

Each simulation makes some kinds of calls rare and others frequent (swarm testing). An even mix would hide the bugs that
appear only when one kind of call dominates.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from random import Random

from zhero._core.shard.schedule_rules import new_record
from zhero._model.codec.dynamic_schedules import request_call
from zhero._model.codec.values import encode
from zhero._model.rules.erasures import key_of_job, key_of_tags
from zhero._model.schema.erasures import EraseJobs, ErasureState
from zhero._model.schema.ids import NO_JOB, IdSource, JobId, keyed_id
from zhero._model.schema.limits import DURATION_MAX_MS, Limits
from zhero._model.schema.overrides import NO_KEY, ListOverrides, SetLimit
from zhero._model.schema.payloads import NO_PARAMS, CarriedHeaders
from zhero._model.schema.requests import (
    Accepted,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    ChangeSchedule,
    CountJobs,
    DiscardFailedJob,
    Enqueue,
    FindJob,
    GetStats,
    GetStatus,
    JobList,
    ListJobs,
    NewStep,
    PauseJobs,
    RescheduleJob,
    RetryFailedJob,
    StartTask,
    StopTask,
    WakeJob,
)
from zhero._model.schema.schedule_records import Action, ScheduleDefinition, ScheduleRecord, ScheduleRequest, Timing
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK, WORKFLOW_TASK
from zhero._model.schema.tags import Tags, tag_headers
from zhero._model.schema.values import JobState, TaskSpec
from zhero._model.schema.workflows import StepSpec

from .environment.calendar import next_cron_time
from .features import ADDED_FEATURES, FEATURE_TASKS, RESCHEDULED_TASK, Feature
from .tasks import ENQUEUED_TASKS, PERIODIC_TASKS, QUEUES, SimTask

CRASH_DELAY_MS = 2_000
"""The simulated `crash_delay`. It is short, so that the longest wait of a suspect fits into a simulation."""
TRACE_CONTEXT_EVERY = 5
"""One in this many enqueue calls carries a trace context."""
_RETURNS_EVERY = 5
_SMALL_CHUNKS_EVERY = 4
"""One in this many simulations splits shard transfers into tiny chunks, to test transfers of several messages."""
_SMALL_CHUNKS_REMAINDER = 1


@dataclass(frozen=True, slots=True)
class SimOptions:
    """The limits and load settings of one simulation. Durations are in virtual milliseconds.

    Attributes:
        load_ms: The length of the load phase.
        call_interval_ms: The mean time between two calls of one caller.
        workers: The number of slots of each executor.
        window: The number of jobs that an executor prefetches beyond its slots.
        returns_jobs: Whether executors sometimes give prefetched jobs back to their primaries.
        clients: The number of network clients, in addition to the local callers.
        reload_every_ms: The mean time between two changes of the task definitions. 0 means never.
        restores_tasks: Whether removed task definitions are restored when the load phase ends.
        node_leaves: Whether one node is shut down gracefully when the load phase ends.
        limits: The limits of every engine.
        bounds: The constants of the core that have other values during the simulation (see `bounds.py`).
        is_small: Whether there are only a few calls, each for a single job, and no network clients.
    """

    load_ms: int
    call_interval_ms: int
    workers: int
    window: int
    clients: int
    reload_every_ms: int
    restores_tasks: bool
    node_leaves: bool
    limits: Limits
    returns_jobs: bool = False
    bounds: dict[str, int] = field(default_factory=dict[str, int])
    is_small: bool = False

    @classmethod
    def draw(cls, rng: Random, seed: int) -> SimOptions:
        limits = Limits(
            payload_max_bytes=4096,
            batch_max_count=400,
            answer_max_bytes=rng.choice((2048, 262144)),
            backups=rng.choice((0, 1, 1, 1, 1, 2)),
            crash_delay_ms=CRASH_DELAY_MS,
        )
        if rng.random() < 0.4:
            limits = replace(
                limits,
                jobs_max=rng.choice((20, 60, 150)),
                jobs_max_bytes=rng.choice((2_000, 20_000, 1 << 30)),
                failed_runs_max_count=rng.choice((1, 3, 10)),
                results_max_count=rng.choice((5, 20, 100)),
                ids_max_count=rng.choice((3, 1000)),
                id_ttl_ms=rng.choice((4_000, 3_600_000)),
                waiters_max_count=rng.choice((3, 1000)),
            )
        if seed % _SMALL_CHUNKS_EVERY == _SMALL_CHUNKS_REMAINDER:
            # Half of these seeds put each job in its own chunk, so that much can happen during a transfer.
            limits = replace(limits, at_once_count=0, chunk_bytes=100 if seed // _SMALL_CHUNKS_EVERY % 2 else 5)
        return cls(
            load_ms=rng.randint(20_000, 40_000),
            call_interval_ms=rng.choice((100, 150, 250)),
            workers=rng.choice((1, 1, 2, 4, 8)),
            window=rng.choice((0, 0, 1, 4)),
            returns_jobs=seed % _RETURNS_EVERY == _RETURNS_EVERY - 1,
            clients=rng.randint(1, 3),
            reload_every_ms=rng.choice((0, 4_000, 10_000)),
            restores_tasks=rng.random() < 0.5,
            node_leaves=rng.random() < 0.3,
            limits=limits,
        )


_TEXTS = tuple("x" * length for length in (0, 3, 40, 300))
_OVERRIDDEN_TEXTS = _TEXTS[1:3]  # The limiter stores the second as a hash.
_OVERRIDDEN_LIMITS = ("tenants", "tenants", "tenants", "quota()", "quota()", "free()", "free()", "shared", "gpu")
_NEXT_RUNS_MAX_COUNT = 3
_FLOODS_MAX_COUNT = 6
"""The maximum number of very large batches of jobs that one simulation enqueues.

One such batch takes as long to simulate as everything else in the simulation.
"""
_SCHEDULE_NAMES = ("plan-a", "plan-b", "plan-c")
_SCHEDULE_ACTIONS: tuple[Action, ...] = ("set", "set", "set", "set", "pause", "resume", "resume", "remove", "find")
_TIMINGS = (
    *(Timing(every_ms=600), Timing(every_ms=1_500), Timing(every_ms=3_600_000), Timing(cron="60000 UTC")),
    *(Timing(every_ms=400, times=3), Timing(every_ms=700, duration_ms=5_000)),
)
_TAGS: tuple[Tags, ...] = tuple(
    (("tenant", tenant), *user) for tenant in ("a", "b", "ab") for user in ((), (("user", "7"),))
)
_LONG_DELAYS_MAX_COUNT = 8
"""The maximum number of jobs that wait for hours. More of them would fill the smallest queues."""


class Workload:
    """A generator of random calls, shared by all callers of one simulation.

    Args:
        sim_tasks: The tasks to use. None means all of `ENQUEUED_TASKS` and some of `PERIODIC_TASKS`.
        periodic_share: The fraction of `PERIODIC_TASKS` to use if `sim_tasks` is None.
        is_single_node: Whether the simulation has only one node. If true, simulated code reloads may change the period
            of a task.
        is_small: Whether to make only the basic calls for single jobs.
        features: The features whose tasks and calls are added.
        long_delay_ms: A very long delay that a few jobs get, or 0 for none.
        wall_clock_ms: Returns the time of day. Needed for dynamic schedules.
    """

    def __init__(
        self,
        rng: Random,
        limits: Limits,
        sim_tasks: Sequence[SimTask] | None = None,
        periodic_share: float = 0.85,
        *,
        is_single_node: bool = True,
        is_small: bool = False,
        features: Sequence[Feature] = (),
        long_delay_ms: int = 0,
        wall_clock_ms: Callable[[], int] = int,
    ) -> None:
        self._rng = rng
        self._limits = limits
        self._count = 0
        self._floods_left = _FLOODS_MAX_COUNT
        self._jobs: deque[JobId] = deque(maxlen=60)  # recent jobs that a caller has enqueued or listed
        self._long_delayed: list[JobId] = []
        self._delayed: deque[JobId] = deque(maxlen=8)  # recent jobs that were seen to have a delay
        self._long_paused: list[str] = []
        self._erased_tags: Tags = ()  # The next job gets them, because it must be spared.
        self._next_calls: list[Call] = []  # the calls that await and cancel the next runs of periodic tasks
        # Only the model checks such calls, and few seeds use it. Random calls rarely come before the run is due.
        self._next_runs_left = _NEXT_RUNS_MAX_COUNT if is_single_node and not features else 0
        self._dead: deque[JobId] = deque(maxlen=10)
        # Recent enqueue calls per caller: a caller may repeat a call only to the node that received it.
        self._sent: dict[IdSource, deque[Enqueue | ChangeSchedule]] = {}
        self._is_single_node = is_single_node
        self.sim_tasks = (
            [*ENQUEUED_TASKS, *_draw_subset(PERIODIC_TASKS, periodic_share, rng)] if sim_tasks is None else [*sim_tasks]
        )
        feature_tasks = [sim_task for feature in features for sim_task in FEATURE_TASKS.get(feature, ())]
        self.sim_tasks += feature_tasks
        self._long_delay_ms = long_delay_ms
        self._wall_clock_ms = wall_clock_ms
        self._definitions: dict[str, ScheduleDefinition] = {}  # dynamic schedule -> its last definition
        self._long_delays_left = _LONG_DELAYS_MAX_COUNT
        handlers = [task.spec.on_failure.task for task in feature_tasks if task.spec.on_failure is not None]
        self._enqueued_tasks = [
            sim_task
            for sim_task in self.sim_tasks
            if not sim_task.spec.is_periodic and sim_task.spec.name not in (WORKFLOW_TASK, SCHEDULE_TASK, *handlers)
            if not sim_task.uses_mail
        ]
        self._periodic = [sim_task.spec.name for sim_task in self.sim_tasks if sim_task.spec.is_periodic]
        generators: list[tuple[Callable[[IdSource], Call], float]] = [
            (self.draw_enqueue, 30),
            (self._enqueue_delayed, 12),
            (self._enqueue_batch, 4),
            (self._enqueue_flood, 0.4),
            (self._enqueue_keyed, 5),
            (self._repeat_enqueue, 4),
            (self._enqueue_duplicate_id, 1),
            (self._cancel, 12),
            (lambda ids: RetryFailedJob(self._pick_failed_job()), 5),
            (lambda ids: DiscardFailedJob(self._pick_failed_job()), 2),
            (self._await_result, 15),
            (lambda ids: StopTask(rng.choice(self._periodic)), 2),
            (lambda ids: StartTask(rng.choice(self._periodic)), 4),
            (self._enqueue_periodic, 2),
            (lambda ids: ListJobs(rng.choice((None, "email", "tick")), limit=rng.choice((0, 0, 5))), 5),
            (lambda ids: ListJobs(dead=True), 5),
            (lambda ids: FindJob(self._pick_job()), 4),
            (lambda ids: CountJobs(), 3),
            (lambda ids: GetStats(), 1),
            (lambda ids: GetStatus(), 1),
            (self._draw_invalid_call, 3),
        ]
        if is_small:
            generators = [(self.draw_enqueue, 30), (self._enqueue_for_seconds, 30), (self._cancel, 12)]
            generators += [(self._enqueue_keyed, 4), (self._await_result, 8)]
        if "pauses" in features:
            # Long pauses use few tasks, so that several calls concern the same jobs.
            self._long_paused = [sim_task.spec.name for sim_task in rng.choices(self._enqueued_tasks, k=2)]
            generators += [(self._pause, 2), (self._pause_long, 5)]
        self._changing = [task.spec.name for task in feature_tasks if task.spec.unique or task.checkpoints]
        self._last_changing: tuple[str, str] | None = None  # a task, and the text that is its unique key
        if self._changing:
            generators.append((self._enqueue_changing, 3 * len(self._changing) + 3))
        if "schedules" in features:
            generators.append((self._change_schedule, 12))
        if long_delay_ms:
            generators += [(self._enqueue_long_delayed, 8), (self._cancel_long_delayed, 3)]
        self._limited = [sim_task.spec.name for sim_task in feature_tasks if sim_task.spec.limits]
        if self._limited:
            generators.append((self._enqueue_over_limit, 4))
        self._features = features
        added_features: list[Feature] = [feature for feature in ADDED_FEATURES if feature in features]
        added = [task for feature in added_features for task in FEATURE_TASKS.get(feature, ())]
        self._with_options = [task.spec.name for task in added if not (task.uses_mail or task.spec.name in handlers)]
        if self._with_options:
            generators.append((self._enqueue_with_options, 3 * len(self._with_options) + 4))
        if not is_single_node and any(sim_task.spec.name == WORKFLOW_TASK for sim_task in self.sim_tasks):
            generators.append((self._enqueue_workflow, 40))
        if "actions" in features:
            generators += [(self._enqueue_for_seconds, 8), (self._wake, 16)]
            generators.append((lambda ids: ListJobs(stage="retrying"), 4))
            generators.append((lambda ids: CancelJob(self._pick_job(), if_waiting=True), 4))
        if "overrides" in features:
            generators += [(self._set_limit, 8), (self._enqueue_overridden, 8)]
            generators.append((lambda ids: ListOverrides(), 1))
        if "erasures" in features:
            generators.append((self._erase, 3))
        self._rescheduled: deque[JobId] = deque(maxlen=4)  # recent jobs of `RESCHEDULED_TASK`
        if "reschedules" in features:
            generators += [(self._enqueue_rescheduled, 6), (self._reschedule, 12)]
        self._generators = [generator for generator, _ in generators]
        self._weights = [share * rng.choice((0.2, 1, 1, 2.5)) for _, share in generators]

    def draw(self, ids: IdSource) -> Call:
        """Return a random next call for a caller. New jobs take their ids from `ids`."""
        if self._next_calls:
            return self._next_calls.pop(0)
        (generator,) = self._rng.choices(self._generators, self._weights)
        call = generator(ids)
        if isinstance(call, Enqueue | ChangeSchedule):
            self._sent.setdefault(ids, deque(maxlen=30)).append(call)
        return call

    def record_answer(self, call: Call, answer: Answer) -> None:
        """Remember the job ids in a reply, so that later calls can refer to them."""
        if isinstance(answer, Accepted):
            self._jobs.extend(answer.jobs[:3])
            if isinstance(call, Enqueue) and call.delay_ms >= 500:
                self._delayed.extend(answer.jobs[:1])
            if isinstance(call, Enqueue) and call.delay_ms == self._long_delay_ms > 0:
                self._long_delayed += answer.jobs
            if isinstance(call, Enqueue) and call.task == RESCHEDULED_TASK:
                self._rescheduled.extend(answer.jobs[:1])
        elif isinstance(answer, ErasureState) and isinstance(call, EraseJobs):
            if not call.keys:
                self._next_calls.append(EraseJobs([self._draw_erasure_key()], answer.wall_ms + 1, clocks=answer.clocks))
            elif answer.sweeping:
                self._next_calls.append(call.with_new_members(answer))
        elif isinstance(answer, JobList):
            self._delayed.extend([info.job for info in answer.jobs if info.state is JobState.DELAYED and info.attempt])
            next_runs = [it for it in answer.jobs if it.number and it.state is JobState.DELAYED and not it.attempt]
            if next_runs and self._next_runs_left:
                self._next_calls += [AwaitResult(next_runs[0].job), CancelJob(next_runs[-1].job)]
                self._next_runs_left -= 1
            for info in answer.jobs[:5]:
                (self._dead if info.state is JobState.DEAD else self._jobs).append(info.job)

    def draw_enqueue(self, ids: IdSource) -> Call:
        """Return a random call that enqueues one job without a delay."""
        return self._build_enqueue([ids.take()])

    def draw_reloaded_specs(self) -> list[TaskSpec]:
        """Return the task definitions after a random code change, which modifies or removes a few of the tasks."""
        rng = self._rng
        specs: list[TaskSpec] = []
        for sim_task in self.sim_tasks:
            spec = sim_task.spec
            if rng.random() < 0.12:
                continue
            # The nodes of a cluster must agree on a task's definition, so only a single node may change a period.
            if self._is_single_node and spec.frequency_ms and rng.random() < 0.3:
                period_ms = rng.choice((0, spec.frequency_ms // 2, spec.frequency_ms * 3))
                spec = replace(spec, frequency_ms=period_ms, fixed_rate=rng.random() < 0.5)
            specs.append(spec)
        return specs

    # --- calls ----------------------------------------------------------------------------------------------------

    def _draw_params(self) -> bytes:
        self._count += 1
        return encode({"n": self._count, "text": self._rng.choice(_TEXTS)}, "params")

    def _pick_job(self) -> JobId:
        """Pick a known job, usually a recent one. Occasionally return an id that does not exist."""
        if not self._jobs or self._rng.random() < 0.05:
            return JobId(self._rng.getrandbits(128))
        return self._jobs[-1 - min(int(self._rng.expovariate(0.15)), len(self._jobs) - 1)]

    def _pick_failed_job(self) -> JobId:
        return self._rng.choice(self._dead) if self._dead and self._rng.random() < 0.9 else self._pick_job()

    def _build_enqueue(self, ids: list[JobId], delay_ms: int = 0, task: str = "", keyed: bool = False) -> Enqueue:
        rng = self._rng
        return Enqueue(
            task or rng.choice(self._enqueued_tasks).spec.name,
            [(job, self._draw_params()) for job in ids],
            rng.choice((None, None, None, -100, 0, 7)),
            rng.choice((None, None, True, False)),
            delay_ms,
            keyed,
            carried=((("trace", f"{self._count:x}"),) if self._count % TRACE_CONTEXT_EVERY == 0 else ()) + self._tags(),
        )

    def _tags(self) -> CarriedHeaders:
        if "erasures" not in self._features or self._rng.random() < 0.5:
            return ()
        tags, self._erased_tags = self._erased_tags or self._rng.choice(_TAGS), ()
        return tag_headers(tags)

    def _draw_delay_ms(self) -> int:
        return self._rng.choice(
            (1, self._rng.randint(1, 50), self._rng.randint(1, 3_000), self._rng.randint(1, 20_000))
        )

    def _enqueue_delayed(self, ids: IdSource) -> Call:
        return self._build_enqueue([ids.take()], self._draw_delay_ms())

    def _enqueue_for_seconds(self, ids: IdSource) -> Call:
        return self._build_enqueue([ids.take()], self._rng.randint(500, 8_000))

    def _enqueue_batch(self, ids: IdSource) -> Call:
        count = self._rng.randint(2, 12)
        return self._build_enqueue([ids.take() for _ in range(count)], self._rng.choice((0, 0, self._draw_delay_ms())))

    def _enqueue_flood(self, ids: IdSource) -> Call:
        if not self._floods_left:
            return self._enqueue_batch(ids)
        self._floods_left -= 1
        count = self._rng.randint(60, 160)
        task = self._rng.choice(("quick", "urgent", "lazy", "tell_all_once"))
        return self._build_enqueue([ids.take() for _ in range(count)], task=task)

    def _enqueue_keyed(self, ids: IdSource) -> Call:
        task = self._rng.choice(self._enqueued_tasks).spec.name
        delay_ms = self._rng.choice((0, self._draw_delay_ms()))
        return self._build_enqueue([keyed_id(task, f"order-{self._rng.randint(1, 4)}")], delay_ms, task, keyed=True)

    def _repeat_enqueue(self, ids: IdSource) -> Call:
        sent = self._sent.get(ids)
        return self._rng.choice(sent) if sent else self.draw_enqueue(ids)

    def _enqueue_duplicate_id(self, ids: IdSource) -> Call:
        duplicate = ids.take()
        call = self._build_enqueue([duplicate, ids.take(), duplicate])
        if call.task in self._changing:  # One job cannot have two deduplication keys.
            call.jobs[2] = call.jobs[0]
        return call

    def _await_result(self, ids: IdSource) -> Call:
        return AwaitResult(self._pick_job())

    def _cancel(self, ids: IdSource) -> Call:
        return CancelJob(self._pick_job())

    def _wake(self, ids: IdSource) -> Call:
        return WakeJob(self._delayed.pop() if self._delayed and self._rng.random() < 0.8 else self._pick_job())

    def _enqueue_periodic(self, ids: IdSource) -> Call:
        delay_ms = self._rng.choice((0, 0, self._rng.randint(1, 5_000)))
        call = self._build_enqueue([ids.take()], delay_ms, self._rng.choice(self._periodic))
        if self._rng.random() < 0.9:
            call.jobs = [(job, NO_PARAMS) for job, _ in call.jobs]
        call.carried = ()  # occurrences belong to the schedule and carry no trace context
        return call

    def _enqueue_workflow(self, ids: IdSource) -> Call:
        """Return a call that enqueues a random workflow. Some of its steps are cleanup steps."""
        rng, steps = self._rng, list[NewStep]()
        tasks = [sim_task.spec.name for sim_task in self._enqueued_tasks if sim_task.spec.scope == "any"]
        for number in range(1, rng.randint(2, 9)):
            needs = tuple(sorted(rng.sample(range(1, number), rng.randint(0, min(3, number - 1)))))
            step = StepSpec(NO_JOB, number, needs, is_cleanup=rng.random() < 0.1)
            steps.append(NewStep(rng.choice(tasks), self._draw_params(), step))
        # The workflow's result comes from the step before the one for failures.
        result_step = len(steps)
        if result_step % 3 == 0:
            step = StepSpec(NO_JOB, result_step + 1, is_cleanup=True, needs_failure=True)
            steps.append(replace(steps[0], step=step))
        jobs = [(ids.take(), self._draw_params())]
        return Enqueue(WORKFLOW_TASK, jobs, carried=self._tags(), steps=steps, result_step=result_step)

    def _erase(self, ids: IdSource) -> Call:
        """Return the query with which an erasure begins. `record_answer` continues it."""
        return EraseJobs()

    def _draw_erasure_key(self) -> bytes:
        self._erased_tags = self._rng.choice(_TAGS)
        return key_of_job(self._pick_job()) if self._rng.random() < 0.4 else key_of_tags(self._erased_tags)

    def _enqueue_rescheduled(self, ids: IdSource) -> Call:
        return self._build_enqueue([ids.take()], self._rng.choice((0, self._rng.randint(1, 8_000))), RESCHEDULED_TASK)

    def _reschedule(self, ids: IdSource) -> Call:
        if not self._rescheduled:
            return self._enqueue_rescheduled(ids)
        rng = self._rng
        delay_ms, priority = rng.choice((None, 0, rng.randint(1, 8_000))), rng.choice((None, None, 0, 7))
        return RescheduleJob(rng.choice(self._rescheduled), delay_ms, priority)

    def _pause(self, ids: IdSource) -> Call:
        """Return a random call that briefly pauses a task, or resumes it."""
        rng = self._rng
        where = rng.choice((NO_PARAMS, encode({"text": "xxx"}, "params")))
        return PauseJobs(rng.choice(self.sim_tasks).spec.name, where, rng.randint(1, 5_000), rng.random() < 0.3)

    def _pause_long(self, ids: IdSource) -> Call:
        """Return a random call that pauses a task until it is resumed or for some seconds, or resumes it."""
        rng = self._rng
        where = rng.choice((NO_PARAMS, NO_PARAMS, encode({"text": "xxx"}, "params")))
        return PauseJobs(rng.choice(self._long_paused), where, rng.choice((0, 0, 4_000)), rng.random() < 0.5)

    def _set_limit(self, ids: IdSource) -> Call:
        """Return a random call that sets or resets an override. Some limits exist only with other features."""
        rng = self._rng
        name = rng.choice(_OVERRIDDEN_LIMITS)
        key = (
            rng.choice((NO_KEY, *[encode(text, "key") for text in _OVERRIDDEN_TEXTS])) if name == "tenants" else NO_KEY
        )
        if rng.random() < 0.25:
            return SetLimit(name, key, is_reset=True)
        running, starts = rng.choice(((1, 0), (1, 0), (2, 0), (5, 0), (0, 5), (1, 40)))
        burst = rng.choice((0, 0, 3)) if starts else 0
        return SetLimit(name, key, running, starts, starts and 1_000, burst, rng.choice((0, 0, 0, 2_000)))

    def _enqueue_overridden(self, ids: IdSource) -> Call:
        """Return a call that enqueues several jobs which count against one limit or key that may be overridden."""
        rng = self._rng
        task, text = rng.choice(FEATURE_TASKS["overrides"]).spec.name, rng.choice(_OVERRIDDEN_TEXTS)
        call = self._build_enqueue([ids.take() for _ in range(rng.randint(3, 7))], task=task)
        call.jobs = [(job, encode({"n": self._count, "text": text}, "params")) for job, _ in call.jobs]
        return call

    def _enqueue_changing(self, ids: IdSource) -> Call:
        """Return a call that enqueues a job whose arguments a duplicate may replace, or that saves checkpoints."""
        rng = self._rng
        # A key rarely recurs by chance while its job is unfinished, so half of the calls repeat the last one.
        if self._last_changing is None or rng.random() < 0.5:
            self._last_changing = rng.choice(self._changing), rng.choice(_TEXTS)
        task, text = self._last_changing
        call = self._build_enqueue([ids.take()], rng.choice((0, self._draw_delay_ms())), task)
        call.jobs = [(call.jobs[0][0], encode({"n": self._count, "text": text}, "params"))]
        return call

    def _enqueue_long_delayed(self, ids: IdSource) -> Call:
        """Return a call that enqueues a job that waits for hours. If the task is unique, it may replace such a job."""
        if "index" in self._changing and self._rng.random() < 0.5:
            call = self._build_enqueue([ids.take()], self._long_delay_ms, "index")
            # Use keys of their own, because a duplicate with a short delay would make the job due.
            call.jobs = [(call.jobs[0][0], encode({"n": self._count, "text": self._rng.choice("ab")}, "params"))]
            return call
        if not self._long_delays_left:
            return self._enqueue_delayed(ids)
        self._long_delays_left -= 1
        return self._build_enqueue([ids.take()], self._long_delay_ms)

    def _cancel_long_delayed(self, ids: IdSource) -> Call:
        return CancelJob(self._rng.choice(self._long_delayed)) if self._long_delayed else self._cancel(ids)

    def _change_schedule(self, ids: IdSource) -> Call:
        """Return a random call that creates, changes, pauses, resumes, removes or looks up a dynamic schedule."""
        rng = self._rng
        name, action = rng.choice(_SCHEDULE_NAMES), rng.choice(_SCHEDULE_ACTIONS)
        record = ScheduleRecord(name)
        if action == "set":
            # Applications repeat the same call whenever a process starts.
            if name not in self._definitions or rng.random() < 0.6:
                self._definitions[name] = ScheduleDefinition(0, rng.choice(_TIMINGS), "quick", self._draw_params())
            record = new_record(name, self._definitions[name], self._wall_clock_ms(), next_cron_time)
        return request_call(ScheduleRequest(action, record), ids.take())

    def _enqueue_over_limit(self, ids: IdSource) -> Call:
        """Return a call that enqueues more jobs of a task than its concurrency or rate limits allow at once."""
        return self._build_enqueue(
            [ids.take() for _ in range(self._rng.randint(3, 8))], task=self._rng.choice(self._limited)
        )

    def _enqueue_with_options(self, ids: IdSource) -> Call:
        """Return a call that enqueues jobs with a queue, a deadline or a failure handler. Some choose their own."""
        rng = self._rng
        jobs, delay_ms = [ids.take() for _ in range(rng.randint(1, 4))], rng.choice((0, 0, rng.randint(1, 3_000)))
        call = self._build_enqueue(jobs, delay_ms, rng.choice(self._with_options))
        if "queues" in self._features and rng.random() < 0.3:
            call.queue = rng.choice(QUEUES)
        if "expiry" in self._features and rng.random() < 0.3:
            call.expires_ms = rng.choice((1, 100, 1_000, 8_000))
        return call

    def _draw_invalid_call(self, ids: IdSource) -> Call:
        """Return a random invalid call, which the node must refuse."""
        call = self._build_enqueue([ids.take()])
        oversize_bytes = self._limits.payload_max_bytes + 1
        return self._rng.choice(
            (
                replace(call, task="nobody_has_this"),
                replace(call, jobs=[(ids.take(), bytes(oversize_bytes))]),
                replace(call, jobs=[]),
                replace(call, jobs=[(ids.take(), b"\x80")] * (self._limits.batch_max_count + 1)),
                replace(call, priority=101),
                replace(call, delay_ms=DURATION_MAX_MS + 1),
                replace(call, delay_ms=-1),
                StopTask("quick"),
                StartTask("nobody_has_this"),
            )
        )


def _draw_subset(sim_tasks: Sequence[SimTask], share: float, rng: Random) -> list[SimTask]:
    subset = [sim_task for sim_task in sim_tasks if rng.random() < share]
    return subset or [rng.choice(sim_tasks)]
