"""The facts that only the runtime knows, and that the engine reads when it answers a query."""

from collections.abc import Callable, Mapping, Sequence

from zhero._model.schema.health import NodeHealth
from zhero._model.schema.ids import JobId


class RuntimeProbes:
    """The runtime's measurements. The runtime replaces the attributes; their defaults suit the simulator.

    Attributes:
        dropped: The number of rejected connections and dropped frames, by reason. The set of reasons is fixed.
        stack_of: Returns the stack trace of a running job, or "" if the job does not run on this node.
        check_health: Takes this node's name, and returns the runtime's part of its status.
        loop_lags_ms: The recent measurements of the event loop's lag.
        durations: A histogram of the job durations of each task. The format is that of `MemberStats`, but the unit is
            seconds.
    """

    def __init__(self) -> None:
        self.dropped: dict[str, int] = {}
        self.stack_of: Callable[[JobId], str] = lambda job: ""
        self.check_health: Callable[[str], NodeHealth] = NodeHealth
        self.loop_lags_ms: Sequence[int] = ()
        self.durations: Mapping[str, Sequence[float]] = {}
