"""The systems under comparison and their guarantees."""

import sys
from dataclasses import dataclass, replace
from pathlib import Path

REDIS_ONLY = "Redis, in memory, one copy"
JOURNALS = "a synced journal, and a second process before it starts"


@dataclass(frozen=True, slots=True)
class System:
    """A task queue in one configuration.

    Attributes:
        module: The name of its adapter module.
        packages: The packages that pip installs. zhero has none, because it runs with `interpreter`.
        rate: Its approximate jobs per second in bulk, used to size the measurements.
        held: Where an accepted job is stored.
        acknowledged: When a job is removed from the queue, which determines what a kill can lose.
        python: The minimum Python version.
        replicated: Whether Redis has an append-only file and a replica, whose ack every enqueue awaits.
        synced: Whether Redis syncs an append-only file before it replies.
        blocking: Whether its adapter has a blocking enqueue call.
        processes: Whether its adapter can run CPU-bound jobs in processes.
        settings: zhero's settings that differ from the defaults, as environment variables.
        source: The checkout from which zhero is imported. If empty, the installed package is used.
    """

    name: str
    module: str
    packages: tuple[str, ...]
    rate: int
    held: str
    acknowledged: str
    python: tuple[int, int] = (3, 11)
    replicated: bool = False
    synced: bool = False
    blocking: bool = False
    processes: bool = False
    settings: tuple[tuple[str, str], ...] = ()
    source: str = ""
    interpreter: str = sys.executable

    @property
    def broker(self) -> bool:
        """Whether the system needs Redis. Every system except zhero does."""
        return bool(self.packages)

    @property
    def has_site(self) -> bool:
        """Whether the system's environment has Django and gunicorn. zhero's has them as development dependencies."""
        return not self.broker or "gunicorn" in self.packages


ZHERO = System(
    "zhero",
    "zhero_peer",
    (),
    40_000,
    JOURNALS,
    "after the run",
    blocking=True,
    processes=True,
    source=str(Path(__file__).parents[2]),
)
"""zhero with its default settings. All ratios and goals refer to this system."""
HUEY = System(
    "huey",
    "huey_peer",
    ("huey", "redis", "hiredis", "django", "gunicorn"),
    2_000,
    REDIS_ONLY,
    "before the run",
    blocking=True,
    processes=True,
)
REPLICATED = replace(
    HUEY, name="huey-replicated", rate=1_000, held="two Redis servers and their append-only files", replicated=True
)
"""The peer that stores an accepted job as safely as zhero does across hosts."""


def other_zhero(path: Path) -> System:
    """Return zhero from another checkout, or from the environment of another interpreter."""
    if path.is_dir():
        return replace(ZHERO, name="zhero-other", source=str(path.resolve()))
    return replace(ZHERO, name="zhero-other", source="", interpreter=str(path.absolute()))


SYSTEMS = (
    ZHERO,
    replace(ZHERO, name="zhero-memory", held="two processes, in memory", settings=(("ZHERO_DATA_DIR", "none"),)),
    replace(
        ZHERO,
        name="zhero-process",
        held="a journal without a sync, and a second process before it starts",
        settings=(("ZHERO_DURABILITY", "process"),),
    ),
    replace(
        ZHERO,
        name="zhero-power",
        held="two synced journals",
        settings=(("ZHERO_DURABILITY", "power"),),
    ),
    replace(
        ZHERO,
        name="zhero-hosts",
        held="two processes and their journals, as on two hosts",
        settings=(("BENCH_HOSTS", "1"),),
    ),
    replace(ZHERO, name="zhero-no-history", settings=(("ZHERO_HISTORY", "false"),)),
    replace(ZHERO, name="zhero-insecure", settings=(("ZHERO_INSECURE", "true"),)),
    HUEY,
    REPLICATED,
    replace(HUEY, name="huey-synced", rate=1_000, held="the synced append-only file of Redis", synced=True),
    System(
        "dramatiq",
        "dramatiq_peer",
        ("dramatiq[redis]", "hiredis"),
        2_000,
        REDIS_ONLY,
        "after the run",
        blocking=True,
        processes=True,
    ),
    System(
        "celery",
        "celery_peer",
        ("celery[redis]", "hiredis"),
        1_000,
        REDIS_ONLY,
        "after the run (acks_late)",
        blocking=True,
        processes=True,
    ),
    System("arq", "arq_peer", ("arq", "hiredis"), 1_200, REDIS_ONLY, "after the run"),
    System(
        "taskiq",
        "taskiq_peer",
        ("taskiq", "taskiq-redis", "hiredis"),
        2_000,
        REDIS_ONLY,
        "after the run (when_executed)",
    ),
    System("saq", "saq_peer", ("saq[redis,hiredis]", "typing_extensions"), 2_000, REDIS_ONLY, "after the run"),
    System("rq", "rq_peer", ("rq", "hiredis"), 400, REDIS_ONLY, "after the run", blocking=True),
    System("streaq", "streaq_peer", ("streaq",), 1_300, REDIS_ONLY, "after the run", python=(3, 12)),
    System("ardiq", "ardiq_peer", ("ardiq",), 7_000, REDIS_ONLY, "after the run", python=(3, 12)),
)
