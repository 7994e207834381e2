"""A logging filter that adds the current job to an application's log records."""

import logging

from zhero._runtime.executor.context import current_or_none


class JobFilter(logging.Filter):
    """A logging filter that adds the `job_id` and `task` of the current job to each record.

    Outside a job, both fields are "-". The filter never drops a record and never overwrites an existing field.

    Example:
        ```python
        handler = logging.StreamHandler()
        handler.addFilter(zhero.JobFilter())
        handler.setFormatter(logging.Formatter("%(asctime)s %(job_id)s %(task)s %(message)s"))
        ```

    With `logging.config.dictConfig`, declare `"filters": {"job": {"()": "zhero.JobFilter"}}` and add `"filters":
    ["job"]` to the handler.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the fields to the record, and return True."""
        job = current_or_none()
        for name, value in (("job_id", job.job_id if job else "-"), ("task", job.task if job else "-")):
            if not hasattr(record, name):
                setattr(record, name, value)
        return True
