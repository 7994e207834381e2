"""The systems under comparison and their guarantees."""

from __future__ import annotations

from dataclasses import dataclass

REDIS_ONLY = "Redis, in memory, one copy"
BASELINE = "zhero"
"""The system that all ratios refer to."""


@dataclass(frozen=True, slots=True)
class System:
    """A task queue in one configuration.

    Attributes:
        module: The name of its adapter module.
        packages: The packages that pip installs. If empty, the system runs in the benchmark's own environment.
        rate: Its approximate jobs per second, used to size the measurements.
        held: Where an accepted job is stored.
        acknowledged: When a job is removed from the queue, which determines what a kill can lose.
        acks: Whether a job is acknowledged only after it has run.
        python: The minimum Python version.
        broker: Whether it needs Redis.
        alone: Whether the producer runs the jobs itself, without a separate worker.
        journal: Whether each process has a journal.
    """

    name: str
    module: str
    packages: tuple[str, ...]
    rate: int
    held: str
    acknowledged: str
    acks: bool = True
    python: tuple[int, int] = (3, 11)
    broker: bool = True
    alone: bool = False
    journal: bool = False


SYSTEMS = (
    System(
        BASELINE,
        "zhero_peer",
        (),
        25_000,
        "two processes, in memory, two copies",
        "after the run",
        broker=False,
    ),
    System(
        "zhero alone",
        "zhero_peer",
        (),
        25_000,
        "its own process, in memory, one copy",
        "after the run",
        broker=False,
        alone=True,
    ),
    System(
        "zhero journal",
        "zhero_peer",
        (),
        25_000,
        "two processes and their journals",
        "after the run",
        broker=False,
        journal=True,
    ),
    System(
        "zhero alone journal",
        "zhero_peer",
        (),
        25_000,
        "its own process and its journal",
        "after the run",
        broker=False,
        alone=True,
        journal=True,
    ),
    System("Celery", "celery_peer", ("celery[redis]", "hiredis"), 1_000, REDIS_ONLY, "after the run (acks_late)"),
    System("Dramatiq", "dramatiq_peer", ("dramatiq[redis]", "hiredis"), 2_000, REDIS_ONLY, "after the run"),
    System("arq", "arq_peer", ("arq", "hiredis"), 1_200, REDIS_ONLY, "after the run"),
    System(
        "Taskiq",
        "taskiq_peer",
        ("taskiq", "taskiq-redis", "hiredis"),
        2_000,
        REDIS_ONLY,
        "after the run (when_executed)",
    ),
    System("SAQ", "saq_peer", ("saq[redis,hiredis]", "typing_extensions"), 2_000, REDIS_ONLY, "after the run"),
    System("Huey", "huey_peer", ("huey", "redis", "hiredis"), 2_000, REDIS_ONLY, "before the run", acks=False),
    System("RQ", "rq_peer", ("rq", "hiredis"), 400, REDIS_ONLY, "after the run"),
    System("streaQ", "streaq_peer", ("streaq",), 1_300, REDIS_ONLY, "after the run", python=(3, 12)),
    System("ardiq", "ardiq_peer", ("ardiq",), 7_000, REDIS_ONLY, "after the run", python=(3, 12)),
)
NAMES = tuple(system.name for system in SYSTEMS)
