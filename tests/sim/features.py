"""The features that a simulation uses in addition to plain jobs, and the tasks that each feature needs.

Every seed may use every feature, but each uses only some of them (swarm testing). This keeps a seed cheap, and lets a
feature dominate in some simulations. Cancellation, delays, retries, broadcasts and periodic tasks are always in use.

Features are drawn from their own random generator. A seed therefore has the same cluster, limits and faults whichever
features it uses.
"""

from random import Random
from typing import Literal, get_args

from zhero._model.schema.constraints import LimitSpec, UniqueRule
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK, WORKFLOW_TASK
from zhero._model.schema.values import FailureHandler, TaskSpec

from .scenario import Scenario
from .tasks import MIXED_ENDS, RunEnd, SimTask

Feature = Literal[
    "cron",
    "limits",
    "flows",
    "unique",
    "checkpoints",
    "pauses",
    "deploys",
    "absences",
    "schedules",
    "join",
    "killers",
    "zones",
    "queues",
    "expiry",
    "handlers",
    "batching",
    "shared",
    "slow",
    "actions",
    "steps",
    "overrides",
    "items",
    "messages",
    "children",
    "syncs",
    "erasures",
    "reschedules",
]
"""What each feature adds. With any feature, wall clocks are simulated too.

- cron: cron tasks
- limits: tasks with concurrency limits, strict ordering and rate limits
- flows: workflows whose steps are jobs of the other tasks. A step must not start before its dependencies have
  succeeded, and no step may be left over.
- unique: one unique task for each of the rules `keep`, `raise`, `replace` and `again`
- checkpoints: a task that saves checkpoints and often fails
- pauses: calls that pause and resume tasks, with and without an argument filter and a duration
- schedules: calls that create, change, pause, resume and remove dynamic schedules
- deploys: new versions of all tasks, which reach the nodes one after another. Periods and priorities change, and limits
  change, appear and disappear.
- killers: one job, of any task, that kills each process that runs it. The process restarts within `crash_delay`, which
  is two seconds in simulations. Calm scenarios have no such job.
- absences: a node that stays away for 2 hours to 9 days (`faults/absences.py`). This needs disks and at most four
  nodes, and has no effect in majority mode.
- join: nodes that start as with the `join` setting: they found a cluster only if every seed is starting too, or after
  `solo_after`.
- zones: two or three zones, disks that are not durable, and outages that kill a whole zone. Half of the seeds with
  several hosts use it.
- queues: nodes with different slot pools, tasks and calls that choose a queue, and limits per host and per node. The
  nodes of one machine share the host of their endpoints. With `deploys`, tasks change their queue.
- expiry: tasks and calls with `expires`. A job can also expire while it waits in the executor.
- handlers: tasks with `on_failure`, one of which runs at most once
- shared: journals in one directory, so that callers append their jobs to the intake even while the loop is blocked,
  recovery nodes that open the journals of exited nodes, and journals that are written again as after a deletion. This
  needs disks, and is not used with zones or absences. In majority mode, no job is accepted locally.
- syncs: the default durability in place of `process`. A job that is lost in the power cuts of one host is then a
  violation.
- slow: nodes that report themselves as slow for some seconds, while their loops are blocked again and again
- actions: calls that run a delayed or retrying job now, and cancellations that spare assigned jobs
- steps: a task with durable steps, which appends to its record, is suspended and is woken by attempt
  (`processes/steps.py`). Some appends are resent, and some appends and wakes arrive during a later run. With `killers`,
  the killer is often such a job.
- messages: jobs that receive queued and plain messages, with and without timeouts, and then succeed, fail or start
  afresh. Callers send messages with and without `key` and `start`, repeat them, and cancel, retry and discard the jobs
  (`mail/`).
- children: parents with up to four children, some of which fail, are parents themselves or wait for ever. A parent
  retries, cancels or abandons its children. In the small profile, a fifth of the seeds with this feature or `messages`
  have room for only three jobs.
- overrides: calls that set and reset overrides of limits and of keys, some of which expire, and a task that has a limit
  only through them. `model/overrides.py` derives from the calls which values are possible.
- erasures: tags on half of the jobs and workflows, and calls that erase by tags or by id. The next job often has the
  erased tags.
- reschedules: calls that change the delay and the priority of the jobs of one task
- items: batch tasks, whose jobs wait in the executor and share their slots. Each job still runs for its own time.
- batching: every enqueue counts as steady load, so nodes postpone assignments and log entries whenever no caller waits;
  backups read the arguments of assigned jobs from their replicas
"""
ALL_FEATURES: tuple[Feature, ...] = get_args(Feature)

ABSENCE_MAX_NODES = 4
"""The largest cluster in which a node stays away for a long time. Replacing more nodes would make the seed slow."""
_SHARES = (0.0, 0.25, 0.4, 0.6, 0.9)
"""The probabilities with which a seed may use each feature."""
_ZONES_PROBABILITY = 0.5
"""The probability that a cluster of several hosts has zones."""
MAIL_FEATURES: tuple[Feature, ...] = ("messages", "children")
ADDED_FEATURES: tuple[Feature, ...] = (
    "queues",
    "expiry",
    "handlers",
    "batching",
    "shared",
    "slow",
    "actions",
    "steps",
    "overrides",
    "items",
    *MAIL_FEATURES,
    "syncs",
    "erasures",
    "reschedules",
)
"""Features that are drawn separately, so that they do not change which other features a seed uses."""
_ADDED_PROBABILITY = 0.3
"""The probability that a seed with other features also uses one of `ADDED_FEATURES`."""
_SHARED_PROBABILITY = 0.5
"""The further probability that nodes with disks use "shared", and likewise "syncs". Both are zhero's defaults."""
_MODEL_PROBABILITY = 0.5
"""The probability that a single node without a disk uses no feature, so that the model can check every step."""

RESCHEDULED_TASK = "remind"
"""The task whose jobs the feature "reschedules" changes."""
_SHARED_LIMIT = LimitSpec("shared", running=2)
_BY_TEXT = ("text",)
_NOTIFY = FailureHandler("notify", ("job_id", "error"))
_MAIL_ENDS: tuple[tuple[RunEnd, int], ...] = (("done", 6), ("raise", 2), ("continue", 2))

FEATURE_TASKS: dict[Feature, tuple[SimTask, ...]] = {
    "cron": (
        SimTask(TaskSpec("hourly", cron="2500 UTC"), run_ms=(0, 400)),
        SimTask(TaskSpec("nightly", cron="3000 UTC", jitter_ms=900), run_ms=(0, 4000), ends=MIXED_ENDS, retries=1),
        SimTask(TaskSpec("timely", cron="1000 UTC", max_late_ms=1500), run_ms=(0, 100)),
        SimTask(TaskSpec("weekly", scope="all", cron="3000 UTC"), run_ms=(0, 1000)),
    ),
    "limits": (
        SimTask(
            TaskSpec("serial", limits=(LimitSpec("serial()", 1, in_order=True),)),
            run_ms=(0, 150),
            ends=MIXED_ENDS,
            retries=2,
        ),
        SimTask(
            TaskSpec("each", limits=(LimitSpec("each(text)", 1, "text"), _SHARED_LIMIT)),
            run_ms=(0, 200),
            ends=MIXED_ENDS,
            retries=1,
        ),
        SimTask(TaskSpec("mine", priority=5, limits=(_SHARED_LIMIT,)), run_ms=(500, 6_000)),
        SimTask(TaskSpec("paced", limits=(LimitSpec("paced()", starts=10, per_ms=1_000, burst=2),)), run_ms=(0, 50)),
        SimTask(TaskSpec("slow", limits=(LimitSpec("slow()", running=2, starts=2, per_ms=3_000),)), run_ms=(0, 500)),
    ),
    "flows": (SimTask(TaskSpec(WORKFLOW_TASK), run_ms=(0, 50), ends=(("snooze", 1),)),),
    "unique": (
        SimTask(TaskSpec("sync", unique=UniqueRule(_BY_TEXT)), run_ms=(10, 800), ends=MIXED_ENDS, retries=1),
        SimTask(TaskSpec("submit", unique=UniqueRule(_BY_TEXT, "raise", per_ms=2_000)), run_ms=(0, 200)),
        SimTask(TaskSpec("index", unique=UniqueRule(_BY_TEXT, "replace")), run_ms=(0, 200)),
        SimTask(
            TaskSpec("rebuild", unique=UniqueRule(_BY_TEXT, "again", max_wait_ms=15_000)),
            run_ms=(10, 800),
            ends=MIXED_ENDS,
            retries=2,
            backoff_ms=(1, 3_000),
        ),
    ),
    "schedules": (SimTask(TaskSpec(SCHEDULE_TASK, announce=False, result_ttl_ms=0), run_ms=(0, 20)),),
    "checkpoints": (
        SimTask(
            TaskSpec("export"),
            run_ms=(100, 1_200),
            ends=(("done", 3), ("raise", 3), ("snooze", 1)),
            retries=3,
            backoff_ms=(1, 6_000),
            checkpoints=2,
        ),
    ),
    "steps": (
        SimTask(
            TaskSpec("refund"),
            run_ms=(50, 2_000),
            ends=(("done", 3), ("wait", 4), ("sleep", 1), ("raise", 2)),
            retries=3,
            backoff_ms=(1, 4_000),
            checkpoints=3,
            has_steps=True,
        ),
    ),
    "queues": (
        SimTask(TaskSpec("transcode", queue="video"), run_ms=(20, 400), ends=MIXED_ENDS, retries=1),
        SimTask(TaskSpec("newsletter", queue="mail"), run_ms=(0, 100)),
        SimTask(TaskSpec("infer", limits=(LimitSpec("gpu", running=1, per="host"),)), run_ms=(20, 300)),
        SimTask(
            TaskSpec("resize", queue="video", limits=(LimitSpec("memory", running=1, per="node"),)),
            run_ms=(20, 200),
            ends=MIXED_ENDS,
            retries=1,
        ),
    ),
    "expiry": (
        SimTask(TaskSpec("code", expires_ms=400), run_ms=(20, 300), ends=MIXED_ENDS, retries=2),
        SimTask(TaskSpec("offer", expires_ms=1_500, limits=(LimitSpec("offer()", running=1),)), run_ms=(100, 600)),
    ),
    "overrides": (
        SimTask(
            TaskSpec("tenant", limits=(LimitSpec("tenants", 3, "text"),)), run_ms=(20, 300), ends=MIXED_ENDS, retries=1
        ),
        SimTask(TaskSpec("quota", limits=(LimitSpec("quota()", 3, starts=20, per_ms=1_000),)), run_ms=(20, 200)),
        SimTask(TaskSpec("free"), run_ms=(20, 200)),
    ),
    "items": (
        SimTask(TaskSpec("bulk", batch_size=4, batch_wait_ms=300), run_ms=(5, 100), ends=MIXED_ENDS, retries=2),
        SimTask(TaskSpec("digest", queue="mail", batch_size=20, batch_wait_ms=1_000), run_ms=(0, 50)),
        SimTask(
            TaskSpec("upload", limits=(LimitSpec("upload()", running=5),), batch_size=3, batch_wait_ms=100),
            run_ms=(5, 200),
        ),
    ),
    "reschedules": (SimTask(TaskSpec(RESCHEDULED_TASK), run_ms=(0, 200), ends=MIXED_ENDS, retries=1),),
    "messages": (SimTask(TaskSpec("cart"), run_ms=(0, 300), ends=_MAIL_ENDS, retries=1, uses_mail=True),),
    "children": (
        SimTask(TaskSpec("order"), run_ms=(0, 100), ends=_MAIL_ENDS, retries=1, backoff_ms=(1, 2_000), uses_mail=True),
        SimTask(TaskSpec("pack"), run_ms=(0, 800), ends=(("done", 3), ("raise", 1)), uses_mail=True),
        SimTask(TaskSpec("confirm"), uses_mail=True),
    ),
    "handlers": (
        SimTask(
            TaskSpec("charge", on_failure=_NOTIFY),
            run_ms=(1, 200),
            ends=(("done", 3), ("raise", 4), ("time_out", 1), ("discard", 1), ("snooze", 1)),
            retries=1,
        ),
        SimTask(TaskSpec("wire", once=True, on_failure=_NOTIFY), run_ms=(0, 800), ends=(("done", 3), ("raise", 1))),
        SimTask(TaskSpec(_NOTIFY.task), run_ms=(0, 50), ends=MIXED_ENDS, retries=3),
    ),
}
"""The additional tasks of each feature that needs some."""


def draw_features(seed: int, scenario: Scenario, *, has_disks: bool, is_majority: bool) -> tuple[Feature, ...]:
    """Choose at random, from `seed`, which features a simulation uses."""
    rng = Random(f"features of {seed}")
    share = rng.choice(_SHARES)
    features: list[Feature] = [
        feature for feature in ALL_FEATURES if feature not in ("zones", *ADDED_FEATURES) and rng.random() < share
    ]
    if features:
        features.extend(item for item in ADDED_FEATURES if Random(f"{item} of {seed}").random() < _ADDED_PROBABILITY)
    if has_disks and Random(f"shared directory of {seed}").random() < _SHARED_PROBABILITY:
        features.append("shared")
    if has_disks and Random(f"default durability of {seed}").random() < _SHARED_PROBABILITY:
        features.append("syncs")
    if scenario.hosts > 1 and Random(f"use of zones of {seed}").random() < _ZONES_PROBABILITY:
        features.append("zones")
    if scenario.idle or (scenario.nodes == 1 and not has_disks and rng.random() < _MODEL_PROBABILITY):
        return ()
    # Only a node with a journal can return with old state. In majority mode, replaced nodes would cost the majority.
    allows_absences = has_disks and not is_majority and scenario.nodes <= ABSENCE_MAX_NODES
    is_one_host = has_disks and scenario.nodes > 1 and not {"zones", "absences"} & {*features}
    allowed = {"absences": allows_absences, "shared": is_one_host, "syncs": has_disks}
    return tuple(feature for feature in features if allowed.get(feature, True))
