"""Prepared jobs, whose arguments are encoded when the job is created, but which are enqueued later."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ..codec.values import encode
from ..diagnostics.logger import LOG
from ..errors import NoMajority, NotBound, QueueFull, TaskNotFound
from .internals import internals
from .job import Channel, Job, encode_params, enqueue_encoded, enqueue_encoded_soon
from .task import Task


class PreparedJob:
    """A task together with its encoded arguments, which can be enqueued later as one job.

    Args:
        task: The task to enqueue.
        params: The arguments by name, as `Task.params_of` returns them.
        node: The node or client to use. By default, it is chosen in the same way as for `task.enqueue`.

    Raises:
        ParamsInvalid: An argument cannot be encoded, or the arguments are too large.
    """

    def __init__(self, task: Task, params: Mapping[str, Any], node: Channel | None = None) -> None:
        self.name = task.name
        self._task = task
        self._node = node
        with internals(task).redacting_errors(params):
            try:
                self._data = encode_params(self.node, self.name, params)
            except NotBound:  # A node may still start before the enqueue; it then checks the size.
                self._data = encode(params, "params")

    @property
    def node(self) -> Channel:
        """The node or client through which the job will be enqueued.

        Raises:
            NotBound: No node was given, and this process does not run exactly one node.
        """
        return self._node or internals(self._task)._node()  # pyright: ignore[reportPrivateUsage]

    async def enqueue(self) -> Job[Any]:
        """Enqueue the job and wait until it is accepted."""
        return await enqueue_encoded(self.node, self.name, self._data, internals(self._task).job_options)

    def enqueue_soon(self) -> None:
        """Enqueue the job from any thread, without waiting. If the cluster refuses the job, the error is logged."""
        try:
            enqueue_encoded_soon(self.node, self.name, self._data, internals(self._task).job_options)
        except (TaskNotFound, QueueFull, NoMajority) as error:  # the caller has committed or replied, and cannot react
            LOG.error("! job not accepted task=%s error=%s", self.name, error)
