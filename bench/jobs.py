"""The tasks that the benchmarks run. They have their own module so that child processes can import them by name."""

import zhero

TO = "ann@example.com"
BATCH = 1_000
"""Jobs in one `enqueue_many`."""
TIMEOUT_S = 60.0
"""Time that a benchmark waits for enqueued jobs before it fails."""


@zhero.task(name="noOp")
async def on_loop(to: str, number: int) -> None:
    """Do nothing with two small arguments, as many as a typical task has."""
