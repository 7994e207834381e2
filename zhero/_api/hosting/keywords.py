"""The type of the keyword arguments that an integration passes on to its `Node`."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Literal, TypedDict

from zhero._system.units import Duration

from ..tasks.middleware import MiddlewareLike


class NodeKeywords(TypedDict, total=False):
    """The keyword arguments of `Node`, apart from `tasks`. `Settings` declares the settings."""

    # generated: setting keys
    name: str | None
    bind: str | None
    port_count: int | None
    cluster: str | None
    workers: int | None
    queues: Mapping[str, int] | str | None
    nodes_per_host: int | str | None
    backups: int | None
    wait_for_replica: bool | None
    accept_timeout: Duration | None
    join: str | Iterable[str] | None
    advertise: str | None
    zone: str | None
    profile: Literal["lan", "fast", "wan"] | None
    solo_after: Duration | None
    stuck_after: Duration | None
    partition: Literal["available", "majority"] | None
    quorum: int | None
    drain_timeout: Duration | None
    max_running: int | None
    max_jobs: int | None
    max_bytes: int | str | None
    max_payload: int | str | None
    crash_delay: Duration | None
    id_ttl: Duration | None
    data_dir: str | Path | None
    durability: Literal["auto", "memory", "process", "power"] | None
    durable_disk: bool | None
    history: bool | Duration | None
    history_bytes: int | str | None
    runtime_dir: str | Path | None
    secret: str | Iterable[str] | None
    secret_file: str | Path | None
    insecure: bool | None
    key_file: str | Path | None
    allow: str | Iterable[str] | None
    # end
    middleware: Iterable[MiddlewareLike]
