"""Answer the commands of `app.control` and `inspect()` from the state of the cluster.

The calling process answers for all nodes, so a command needs no free worker slot.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from fnmatch import fnmatch
from typing import Any, cast

from zhero._api.hub import Hub
from zhero._model.views.models import JobView, JobViews, MemberView
from zhero._runtime.executor.context import current
from zhero._system.errors import ConfigError, Interrupted, JobNotFound, JobOutOfReach, NotReached, NotRunning

from . import revocation
from .connection import wait_in_slot
from .contract import backends, find_app, maybe_list, platforms, states
from .messages import ID, MESSAGE, UNNAMED, TaskMessage
from .processes import hostname_of
from .sending import FORWARD_TASK

_ALTERNATIVES = {
    "revoked": "`AsyncResult(id).state` shows whether a task is revoked",
    "conf": "read `app.conf`, or run `zhero doctor` for zhero's settings",
    "report": "run `celery report`, or `zhero doctor` for the nodes",
    "shutdown": "send SIGTERM to the node",
}

_log = logging.getLogger("zhero")


class Command:
    """One control command. `request` is the body of the message that Celery broadcasts to its workers."""

    def __init__(self, hub: Hub, request: Mapping[str, Any]) -> None:
        self._hub = hub
        self._request = request
        self._arguments: Mapping[str, Any] = request.get("arguments") or {}
        self._members: list[MemberView] = []

    def execute(self) -> list[dict[str, Any]]:
        """Carry out the command, and return the reply of each addressed node under its name.

        Raises:
            ConfigError: zhero does not support the command.
        """
        commands: dict[str, Callable[[], Callable[[MemberView], Any]]] = {
            "ping": lambda: lambda member: {"ok": "pong"},
            "registered": lambda: self._registered,
            "stats": lambda: lambda member: {"pid": member.pid, "pool": {"max-concurrency": member.slots}},
            "active_queues": lambda: lambda member: [{"name": queue} for queue in _queues_of(member)],
            "active": lambda: self._list("running"),
            "reserved": lambda: self._list("waiting"),
            "scheduled": lambda: self._list("scheduled", "retrying", "suspended"),
            "query_task": self._query_tasks,
            "revoke": self._revoke,
            "revoke_by_stamped_headers": self._revoke_by_stamps,
        }
        method = self._request["method"]
        if method not in commands:
            remedy = _ALTERNATIVES.get(method, f"it supports {', '.join(commands)}")
            raise ConfigError(f"zhero does not support Celery's command {method!r}: {remedy}")
        try:
            members = self._hub.status_sync().members
        except NotReached:
            if method.startswith("revoke"):
                raise
            return []
        self._members = [member for member in members if member.answered and revocation.revoked.name in member.tasks]
        reply = commands[method]()
        replies: dict[str, Any] = {}
        for member in self._members:
            for name in self._names_addressed(member):
                replies[name] = _merge(replies[name], reply(member)) if name in replies else reply(member)
        return [{name: answer} for name, answer in replies.items()]

    def _names_addressed(self, member: MemberView) -> set[str]:
        """Return the names under which a node must reply."""
        name, pattern = hostname_of(member.name), self._request.get("pattern")
        if destination := self._request.get("destination"):
            # A Celery worker's default name is that of its host. A node's default name also has the process id.
            return {name, name.removesuffix(f"-{member.pid}")}.intersection(destination)
        return {name} if not pattern or self._request.get("matcher") != "glob" or fnmatch(name, pattern) else set()

    def _registered(self, member: MemberView) -> list[str]:
        own = ("runAction", "runFlow", "runPlan")
        hidden = (
            ("beat:", revocation.revoked.name, FORWARD_TASK)
            if self._arguments.get("builtins")
            else ("beat:", "celery.")
        )
        return sorted(name for name in member.tasks if name not in own and not name.startswith(hidden))

    # --- inspecting jobs ----------------------------------------------------------------------------------------------

    def _list(self, *stages: Any) -> Callable[[MemberView], list[dict[str, Any]]]:
        found: dict[str, list[dict[str, Any]]] = {member.name: [] for member in self._members}
        for stage in stages:
            for view in _celery_jobs(self._hub, stage=stage):
                if (name := self._member_for(view)) is not None:
                    info = self._describe(view, name)
                    eta = view.run_at and view.run_at.isoformat()
                    is_delayed = stage in ("scheduled", "retrying", "suspended")
                    found[name].append({"eta": eta, "priority": view.priority, "request": info} if is_delayed else info)
        return lambda member: found[member.name]

    def _query_tasks(self) -> Callable[[MemberView], dict[str, Any]]:
        found: dict[str, dict[str, Any]] = {member.name: {} for member in self._members}
        for task_id in maybe_list(self._arguments["ids"]):
            for view in _jobs_with_id(self._hub, task_id):
                if (name := self._member_for(view)) is not None:
                    state = "active" if view.state == "running" else "reserved"
                    found[name][task_id] = [state, self._describe(view, name)]
        return lambda member: found[member.name]

    def _member_for(self, view: JobView) -> str | None:
        """Return the node under which a job is listed: its worker, or else one that serves its queue."""
        if any(member.name == view.node for member in self._members):
            return view.node
        serving = [member for member in self._members if {view.queue_name, "*"} & member.queues.keys()]
        return next((member.name for member in serving or self._members), None)

    def _describe(self, view: JobView, node: str) -> dict[str, Any]:
        args: Any = view.params.get(UNNAMED, [])
        kwargs: Any = {name: value for name, value in view.params.items() if not name.startswith("_celery_")}
        if (message := _message_of(view)) is not None:
            if self._arguments.get("safe"):
                args, kwargs = message.headers.get("argsrepr"), message.headers.get("kwargsrepr")
            elif message.content_type == "application/json":  # Other values may not fit into a reply.
                args, kwargs, _ = message.to_kombu().decode()
        is_running = view.state == "running"
        return {
            "id": view.params[ID],
            "name": view.name,
            "type": view.name,
            "args": args,
            "kwargs": kwargs,
            "hostname": hostname_of(node),
            "time_start": view.started_at.timestamp() if is_running and view.started_at else None,
            "acknowledged": is_running,
            "delivery_info": {"exchange": "", "routing_key": view.queue_name, "priority": view.priority},
            "worker_pid": None,
        }

    # --- revoking -----------------------------------------------------------------------------------------------------

    def _revoke(self) -> Callable[[MemberView], Any]:
        given = self._arguments["task_id"]
        ids: set[str] = {given} if isinstance(given, str) else set(given)
        # Record the ids first: a message that is sent after the search below then finds its record.
        for task_id in ids:
            revocation.record(self._hub, task_id)
        views = [view for task_id in ids for view in _jobs_with_id(self._hub, task_id)]
        for task_id in ids - {view.params[ID] for view in views}:
            _mark_if_pending(find_app().backend, task_id)
        self._cancel_all(views)
        return lambda member: {"ok": f"tasks {', '.join(sorted(ids))} flagged as revoked"}

    def _revoke_by_stamps(self) -> Callable[[MemberView], Any]:
        given = self._arguments["headers"]
        # Celery's command line sends a list of "name=value".
        stamps: Any = given if hasattr(given, "items") else dict(text.split("=", 1) for text in given)
        keys = revocation.stamp_keys(stamps)
        for key in keys:  # A waiting task finds its stamps in this record when it is about to start.
            revocation.record(self._hub, key)
        if not self._arguments.get("terminate"):
            return lambda member: {"ok": f"headers {stamps} flagged as revoked, but not terminated"}
        self._cancel_all(
            view
            for view in _celery_jobs(self._hub, stage="running")
            if (message := _message_of(view)) and keys & revocation.stamp_keys(message.headers.get("stamps") or {})
        )
        return lambda member: {"ok": f"headers {stamps} revoked"}

    def _cancel_all(self, views: Iterable[JobView]) -> None:
        try:
            own_id = current().job_id
        except NotRunning:
            own_id = None
        # Waiting jobs come first, or they would start in the freed slots. The caller's own job ends this loop.
        for view in sorted(views, key=lambda view: (view.id == own_id, view.state == "running")):
            if view.state == "running" and not self._arguments.get("terminate"):
                continue
            try:
                if self._hub.cancel_sync(view.id):
                    self._announce_revoked(view)
            except JobNotFound, JobOutOfReach:
                pass
            except Interrupted as interrupt:
                if view.id == own_id and interrupt.reason == "cancel":
                    self._announce_revoked(view)
                raise

    def _announce_revoked(self, view: JobView) -> None:
        is_running = view.state == "running"
        app, reason = find_app(view.name), "terminated" if is_running else "revoked"
        task = app.tasks.get(view.name)
        if task is None:
            app.backend.mark_as_revoked(view.params[ID], reason)
            return
        message = _message_of(view) or TaskMessage.of_job(task, {}, view.params[ID])
        signum = platforms.signals.signum(self._arguments.get("signal") or "TERM") if is_running else None
        message.to_request(task, [message.content_type])._announce_revoked(reason, is_running, signum, False)


def purge(hub: Hub, queue: str) -> int:
    """Cancel the Celery jobs that wait in a queue, and return their number."""
    count = 0
    for view in _celery_jobs(hub, stage="waiting"):
        if view.queue_name == queue and view.state == "ready":
            with suppress(JobNotFound, JobOutOfReach):
                count += hub.cancel_sync(view.id)
    return count


def _merge(first: Any, second: Any) -> Any:
    """Combine the replies of two nodes that are addressed by one name."""
    if isinstance(first, list):
        return list({repr(item): item for item in cast("list[Any]", first + second)}.values())
    return second | first


def _jobs_with_id(hub: Hub, task_id: str) -> list[JobView]:
    views = wait_in_slot(hub, hub._jobs_with_celery_id(task_id))  # pyright: ignore[reportPrivateUsage]
    return [view for view in _with_celery_id(hub, views) if view.params[ID] == task_id]


def _celery_jobs(hub: Hub, **filters: Any) -> Iterator[JobView]:
    return _with_celery_id(hub, hub.all_jobs_sync(**filters))


def _with_celery_id(hub: Hub, views: JobViews) -> Iterator[JobView]:
    if views.silent:
        _log.warning("! Celery command is incomplete: no reply from %s", ", ".join(views.silent))
    for view in views.values():
        with suppress(JobNotFound, JobOutOfReach):
            complete = hub.job_sync(view.id) if view.omitted_params_bytes else view
            if ID in complete.params:
                yield complete


def _message_of(view: JobView) -> TaskMessage | None:
    """Return a job's message, or None if it is hidden because it has a sensitive argument."""
    data = view.params.get(MESSAGE)
    return TaskMessage.unpack(data) if isinstance(data, bytes) else None


def _mark_if_pending(backend: Any, task_id: str) -> None:
    if not isinstance(backend, backends.DisabledBackend) and backend.get_state(task_id) == states.PENDING:
        backend.mark_as_revoked(task_id, "revoked")


def _queues_of(member: MemberView) -> list[str]:
    names = {*member.queues, *(find_app().amqp.queues if "*" in member.queues else ())}
    return sorted(names - {"*"})
