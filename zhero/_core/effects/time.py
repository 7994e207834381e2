"""The time, as far as the core knows it."""


class Time:
    """The engine's clock and the wall clock. The engine sets both from its inputs.

    Attributes:
        now_ms: The engine's time in the current round, for callbacks that get no time as an argument.
        wall_offset_ms: Wall clock minus engine clock.
    """

    __slots__ = ("now_ms", "wall_offset_ms")

    def __init__(self) -> None:
        self.now_ms = self.wall_offset_ms = 0

    def wall_ms(self, engine_ms: int) -> int:
        """Convert a time on the engine's clock to the wall clock."""
        return engine_ms + self.wall_offset_ms
