"""The handling of threads that are still running after their job's timeout.

Python cannot stop a thread. The executor *abandons* such a thread: another job gets its worker slot. The timeout is
reported to the job's primary only when the thread has returned, if the report would release a permit or a deduplication
key, or start a retry. Otherwise the timeout is reported immediately.
"""

from __future__ import annotations

import logging
from typing import Literal

from .slots import ActiveRun, describe_job

ABANDONED_MAX_COUNT = 32
"""The maximum number of abandoned threads on one node. Each further thread that times out keeps its worker slot."""


class OverdueThreads:
    """The timed-out threads of one executor."""

    def __init__(self, logger: logging.Logger) -> None:
        self._log = logger
        self._abandoned: list[ActiveRun] = []
        self._is_full = False

    def handle(self, active: ActiveRun) -> Literal["report", "wait", "ask again"]:
        """Abandon the thread of a job that has timed out, if the bound allows it.

        Returns:
            "report" if the caller must report the timeout now, "wait" if the caller must wait for the thread, and
            "ask again" if the thread keeps its worker slot because there are too many abandoned threads.
        """
        description = describe_job(active.run)
        self._abandoned = [item for item in self._abandoned if item.code is not None]
        was_full, self._is_full = self._is_full, len(self._abandoned) >= ABANDONED_MAX_COUNT
        if self._is_full:
            if not was_full:
                self._log.warning(
                    "! %d threads are still running after their timeouts, so %s and further jobs that time out keep "
                    'their worker slots. Give the blocking calls their own timeouts, or use executor="process"',
                    ABANDONED_MAX_COUNT,
                    description,
                )
            return "ask again"
        self._abandoned.append(active)
        if not active.handler.blocks_other_runs(active.run):
            self._log.warning("%s timed out, but its thread keeps running", description)
            return "report"
        self._log.warning(
            "%s timed out, but its thread keeps running. The job counts as running until the thread returns",
            description,
        )
        active.slots.begin_wait(active)
        return "wait"
