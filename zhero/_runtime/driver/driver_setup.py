"""The configuration and callbacks that a node passes to its `Driver`, and the function that opens the journal."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from zhero._core.engine.engine import Engine
from zhero._model.rules.erasures import Erasures
from zhero._model.schema.events import EngineEvent
from zhero._model.schema.limits import Limits, Profile
from zhero._model.schema.requests import Answer, Call, ChangeSchedule, Enqueue, PauseJobs
from zhero._system.errors import ConfigError, NotRunning
from zhero._system.lazy_dataclass import dataclass

from ..clock import Clock
from ..discovery.cluster import Cluster
from ..executor.runner import Runner
from ..network.network import NetworkConfig
from ..storage.journal.location import JournalLocation
from .preloader import Feed

if TYPE_CHECKING:
    from ..storage.journal.journal import Journal

CallWithParams = Enqueue | PauseJobs | ChangeSchedule
"""The engine calls that contain task arguments. The node validates these arguments if a client has sent the call."""


class History(Protocol):
    """The methods of `history.service.HistoryService` that the driver calls."""

    def start(self, runner: Runner) -> None: ...

    def sample(self) -> None: ...

    def erase(self, erasures: Erasures, on_done: Callable[[bool], None]) -> None: ...

    def begin_leaving(self) -> None: ...

    async def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class DriverSetup:
    """The configuration and callbacks of a `Driver`.

    Attributes:
        pools: The number of slots in each of the node's slot pools, by name.
        validate_client_call: Returns the validated form of a client's call, or raises `ParamsInvalid`.
        on_event: Called on the event loop with each engine event.
        on_failure: Called from another thread if the heartbeat thread stops unexpectedly. The node must then stop too.
        has_job_listeners: Returns whether any listener other than the log needs events about individual jobs.
        open_history: Creates the node's history. The last argument is whether the node has a journal.
        open_journal: A function that takes the current time and opens the journal. None if the node has no journal.
        zone: The node's failure domain, or an empty string.
        durable_disk: Whether the journal outlives the node. It is ignored if the journal cannot be opened.
        clock: The clock to use, or None for a clock that starts at the current wall time.
    """

    network_config: NetworkConfig
    pools: Mapping[str, int]
    limits: Limits
    profile: Profile
    stuck_after_ms: int
    node: Any
    validate_client_call: Callable[[CallWithParams], CallWithParams]
    on_event: Callable[[EngineEvent], None]
    on_failure: Callable[[], None]
    has_job_listeners: Callable[[], bool]
    open_history: Callable[[Engine, Clock, Callable[[Call], Awaitable[Answer]], Feed, bool], History]
    open_journal: Callable[[int], Journal] | None = None
    journal_location: JournalLocation | None = None
    zone: str = ""
    durable_disk: bool = False
    clock: Clock | None = None

    def not_running_error(self) -> NotRunning:
        return NotRunning(f"node {self.network_config.name} is not running")


def open_journal_in(folder: Path, cluster: Cluster, durability: str, now_ms: int) -> Journal:
    """Open the journal in `folder`. `durability` is the setting of that name."""
    try:
        from ..storage.journal.journal import Journal  # imported late: a node without a journal needs no SQLite
    except ModuleNotFoundError as error:
        if error.name not in ("sqlite3", "_sqlite3"):
            raise
        raise ConfigError(
            "this Python was built without sqlite3, which the journal needs: install a Python that has it, or run "
            'without a journal (`zhero run --no-data`, data_dir = "none")'
        ) from error

    return Journal(folder, cluster.name, durability, now_ms, cluster.id_prefix, cluster.was_named)
