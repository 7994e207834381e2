"""The result of an erasure."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ErasureReport:
    """The result of `Hub.erase`.

    Attributes:
        cancelled: The number of unfinished and failed jobs that were removed. Finished jobs are not counted.
        silent: The names of the nodes whose files may still have the data, because they are absent, have not replied,
            or have not finished in time. Each completes the erasure by itself as soon as it can.
    """

    cancelled: int
    silent: tuple[str, ...] = ()
