"""The operations of a node or a client on finished jobs. `Hub` inherits them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from datetime import datetime, timedelta
from typing import Any, Literal

from ..history import queries
from ..history.arguments import parse_search, parse_series, parse_text
from ..history.views import HistoryPage, LastRuns, Timeline
from .schedule_api import ScheduleApi
from .task import Task


class HistoryApi(ScheduleApi):
    """The queries of the job history."""

    async def history(
        self,
        name: str | Task | None = None,
        *,
        params: Mapping[str, Any] | None = None,
        status: str | Collection[str] | None = None,
        text: str = "",
        queue: str | None = None,
        parent: str | None = None,
        schedule: str | None = None,
        since: datetime | timedelta | None = None,
        until: datetime | timedelta | None = None,
        limit: int = 50,
        after: str | None = None,
    ) -> HistoryPage:
        """List the finished jobs of the cluster that match all given filters. The job that finished last comes first.

        Example:
            ```python
            await node.history("send_invoice", params={"customer": 7}, since=timedelta(days=1))
            ```

        Args:
            name: A task or its name.
            params: Argument values. They are compared as text, so "7" also matches the number 7.
            status: One or more outcomes, such as "succeeded", "failed", "cancelled" or "expired".
            text: A text that occurs in the job's id, task name, error or any argument value, ignoring case.
            queue: The name of the job's queue.
            parent: The id of the workflow or broadcast that the job belongs to, or of the job that enqueued it.
            schedule: The name of a periodic task, or "plan:" followed by the name of a dynamic schedule.
            since: The earliest end time: an aware `datetime`, or a `timedelta` that means how long ago.
            until: The latest end time, in the same form.
            limit: The page size, from 1 to 1,000.
            after: The `more` cursor of the previous page.

        Returns:
            A list of `JobView`. Its attribute `more` is the cursor for the next page, and `silent` names the members
            that did not reply. Use `job` to see the attempts of a job.

        Raises:
            ParamsInvalid: An argument is invalid.
        """
        task, now_s = name.name if isinstance(name, Task) else name, self.time_of_day_ms() / 1000
        search = parse_search(task, params, status, text, queue, schedule, (since, until), (limit, after), now_s)
        return await queries.search(self.ask, search, None if parent is None else parse_text("parent", parent))

    async def last_runs(self) -> LastRuns:
        """Return the last finished job of each periodic task and each dynamic schedule.

        Returns:
            A dict from the name of the task, or from "plan:" and the name of the schedule, to a `JobView`. Its
            attribute `silent` names the members that did not reply.
        """
        return await queries.last_runs(self.ask)

    async def timeline(
        self,
        name: str | Task | None = None,
        *,
        since: datetime | timedelta = timedelta(hours=1),
        until: datetime | timedelta | None = None,
        step: Literal["minute", "hour"] | None = None,
    ) -> Timeline:
        """Return the counts, run times and wait times of each task over time, and the times of deploys.

        Args:
            name: A task or its name. By default, all tasks are included.
            since: The start of the time range: an aware `datetime`, or a `timedelta` that means how long ago.
            until: The end of the time range, in the same form. The default is now.
            step: The length of each period. Minutes are available for the last day, and are the default for a range of
                up to six hours.

        Raises:
            ParamsInvalid: An argument is invalid.
        """
        task = name.name if isinstance(name, Task) else name
        return await queries.timeline(self.ask, parse_series(task, since, until, step, self.time_of_day_ms() / 1000))
