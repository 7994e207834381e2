"""The rules for a job whose worker has died. The job may have caused the death, for example by exhausting memory.

| deaths | what happens to the job |
|---|---|
| 1 | It runs again immediately. While lost replicas are being replaced, it avoids hosts that have a last copy. |
| 2 | It becomes a *suspect*. It waits for `crash_delay`, and then runs apart from all other suspects. |
| 3 | It becomes a failed job, if it was the only suspect on its worker. Otherwise it waits again, twice as long. |

A suspect waits like a job that has snoozed, so it uses no retry.

The deaths are forgotten when the job *recovers*: it makes progress at least `crash_delay` after its first start since
the last death. Progress is a changed checkpoint, or the suspension of a job with durable steps, which counts until its
end. A job can also save a checkpoint and then kill each of its workers. An earlier checkpoint therefore lowers the
count only to 1: the job is never poisoned, but waits after each further death.

A wait in memory counts like a suspension, once its worker reports it as harmless. The primary records that recovery as
an empty append to the checkpoint. Each death during the wait is therefore the job's first one.

`failover/workers.py` counts the deaths, and `dispatch/primary/reruns.py` decides when and where the jobs run.
"""

from hashlib import blake2b

from zhero._model.schema.records import JobRecord
from zhero._model.schema.stored_as_jobs import kind_of
from zhero._model.schema.values import NODE_DIED, Failure, Header, Outcome, Status

SUSPECT_DEATHS = 2
POISON_DEATHS = 3
DOUBLINGS_MAX_COUNT = 6
"""How often `crash_delay` is doubled for one job before the delay stops growing."""


def can_kill(header: Header) -> bool:
    """Return whether a job runs a task of the application. The built-in jobs of schedules and workflows do not."""
    return kind_of(header.task).can_kill


def is_suspect(record: JobRecord) -> bool:
    """Return whether the job has outlived several workers, and has neither finished a run nor saved progress since."""
    if record.crash_count < SUSPECT_DEATHS or record.outcome is None or record.outcome.failure is None:
        return False
    return record.outcome.status is Status.CRASHED and record.outcome.failure.kind == NODE_DIED


def runs_alone(record: JobRecord) -> bool:
    """Return whether a job of a batch task gets a call of its own, because it is a suspect or its child has died."""
    # After one death of a node, which is usually not the fault of a job, thousands of items still run in full calls.
    return record.outcome is not None and record.outcome.status is Status.CRASHED


def scaled_by_deaths(duration_ms: int, record: JobRecord) -> int:
    """Double a duration for each death after the one that made the job a suspect."""
    return duration_ms << min(max(0, record.crash_count - SUSPECT_DEATHS), DOUBLINGS_MAX_COUNT)


def rerun_delay_ms(record: JobRecord, crash_delay_ms: int) -> int:
    """Return how long a suspect waits. The result differs between jobs, so that they become due at different times."""
    seed = record.job.to_bytes(16) + record.attempt.to_bytes(8)
    stagger_ms = int.from_bytes(blake2b(seed, digest_size=8).digest()) % (crash_delay_ms // 2 + 1)
    return max(1, scaled_by_deaths(crash_delay_ms, record) + stagger_ms)


def suspect_outcome(record: JobRecord) -> Outcome:
    """Return the outcome that marks a job as a suspect, and shows operators why the job waits."""
    message = f"{record.crash_count} members died while running this job; it will run apart from other such jobs"
    return Outcome(Status.CRASHED, b"", Failure(NODE_DIED, message))


def poison_outcome(record: JobRecord) -> Outcome:
    """Return the outcome of a suspect whose worker has died once more."""
    deaths = record.crash_count + 1
    message = f"{deaths} members died while running this job ({record.attempt} attempts); it will not run again"
    return Outcome(Status.CRASHED, b"", Failure("Poisoned", message))
