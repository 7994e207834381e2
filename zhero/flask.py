"""Background tasks in a Flask application: `Zhero(app, tasks=[...])`.

Each worker of the server runs one node, which starts once the worker has loaded the application. Every job runs in an
application context. A `flask` command other than `flask run` starts no node; it acts as a client of the nodes that are
already running, and writes jobs to the journal if there are none.
"""

import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, Unpack, cast

from zhero._system.integrations import require_version

require_version("flask")

from flask import Flask, Request, Response, current_app, request
from flask.cli import ScriptInfo

from zhero._api.hosting.default import producer_of
from zhero._api.hosting.keywords import NodeKeywords
from zhero._api.hosting.worker_boot import after_loading, warn_of_late_start
from zhero._api.node.node import Node, declare_server
from zhero._api.streams.events import NO_SUCH_JOB, EventRequest, Source, output_source, progress_source, respond_wsgi
from zhero._api.tasks.middleware import MiddlewareLike
from zhero._api.tasks.running_nodes import setting_variables
from zhero._api.tasks.task import Task
from zhero._runtime.channel import Channel, channel_of, parent_node
from zhero._runtime.driver.host import refuse_vanishing_disk
from zhero._runtime.driver.lifecycle import NodeState
from zhero._runtime.executor.children.flask_setup import note_application
from zhero._runtime.executor.children.frameworks import Describer
from zhero._runtime.executor.context import RUNNING
from zhero._runtime.executor.main_module import is_importing_tasks
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import NotRunning

__all__ = ["Zhero"]

MaySee = Callable[[Request, str], bool | Awaitable[bool]]

_latest: Zhero | None = None


class Zhero:
    """The Flask extension, which runs one node in each worker process of the server.

    Every job runs in an application context. `app.config["ZHERO"]` may hold further arguments for `zhero.Node`.
    `docs/frameworks/flask.md` has the rules for startup, application factories and child processes.

    Example:
        ```python
        app = Flask(__name__)
        background = Zhero(app, tasks=[send_email])
        ```

    Args:
        app: The application. If you omit it, call `init_app` later.
        tasks: The tasks that the node can run, as for `zhero.Node`.
        **options: Other arguments for `zhero.Node`. They override `app.config["ZHERO"]`.
    """

    def __init__(
        self,
        app: Flask | None = None,
        tasks: str | Path | ModuleType | Task | Iterable[Any] | None = None,
        **options: Unpack[NodeKeywords],
    ) -> None:
        # Jedi completes the names of the options only if it can follow `**options` from this method to `Node`.
        def create_node(config: Mapping[str, Any], earlier: _FlaskNode | None) -> _FlaskNode:
            configured = {name: value for name, value in config.items() if name not in options}
            return _FlaskNode(tasks, self._application, earlier, **configured, **options)

        self._create_node = create_node
        self._options = options
        self._node: _FlaskNode | None = None
        self._application = _LatestApplication()
        self._starts_at_boot = False
        if app is not None:
            self.init_app(app)

    def init_app(self, app: Flask) -> None:
        """Attach the extension to an application, for example in an application factory.

        The extension runs one node, whose jobs get the context of the latest application. If that application has other
        settings, a new node replaces the running one at the next request.

        Raises:
            ConfigError: A setting is invalid.
            DataDirInvalid: A production server would keep its only journal on a disk that vanishes.
            TaskInvalid: A task's definition is invalid.
        """
        global _latest
        config: Mapping[str, Any] = cast("Any", app.config).get("ZHERO", {})
        node = self._node
        if node is None or not (node.is_started and node.has_options({**config, **self._options})):
            self._node = self._create_node(config, node)
        self._application.update(app)
        app.extensions["zhero"] = _latest = self
        app.before_request(self._start_at_request)
        self._starts_at_boot |= after_loading(self._start_at_boot)
        if self._starts_at_boot:  # The node starts after the server has loaded the application, too late to stop it.
            refuse_vanishing_disk(self.node.settings)

    @property
    def node(self) -> Node:
        """The node of this process, for calls such as `node.enqueue_sync(task, {...})` and `node.result_sync(id)`.

        Raises:
            NotRunning: `init_app` has not been called.
        """
        if self._node is None:
            raise NotRunning("this extension has no application yet: call init_app(app)")
        return self._node

    def stream_view(self, may_see: MaySee) -> Callable[[str], Response]:
        """Return a view that streams a job's output as server-sent events, and continues after `Last-Event-ID`.

        Each open stream occupies a thread of the server. `docs/guides/streams.md` lists the events and the status
        codes.

        Example:
            ```python
            app.add_url_rule("/jobs/<job_id>/stream", view_func=background.stream_view(may_see))
            ```

        Args:
            may_see: A function, sync or async, that takes the request and a job id, and returns whether the request may
                read that job's output. Knowing an id does not grant access.

        Raises:
            TypeError: `may_see` is not callable.
        """
        return self._event_view("zhero_stream", output_source, may_see)

    def progress_view(self, may_see: MaySee) -> Callable[[str], Response]:
        """Return a view that streams each change of a job's state or progress as a server-sent event.

        It has the argument of `stream_view`.
        """
        return self._event_view("zhero_progress", progress_source, may_see)

    def _event_view(self, endpoint: str, source: Source, may_see: MaySee) -> Callable[[str], Response]:
        if not callable(may_see):
            raise TypeError(f"may_see must be a function of the request and a job id, not {may_see!r}")

        def view(job_id: str) -> Response:
            allowed = may_see(request, job_id)
            is_allowed = current_app.ensure_sync(_result_of)(allowed) if inspect.isawaitable(allowed) else allowed
            event_request = EventRequest(job_id, request.headers.get, request.args.get("after", ""))
            status, headers, body = respond_wsgi(source, self.node, event_request) if is_allowed else NO_SUCH_JOB
            # Without `stream_with_context`, the teardown functions release their connections before the body begins.
            return Response(body, status, headers)

        view.__name__ = endpoint
        return view

    def _start(self) -> None:
        if self.node.state in ("new", "starting"):  # concurrent first requests all wait for the start
            self.node.start()

    def _start_at_request(self) -> None:
        if self.node.state == "new" and not self._starts_at_boot:
            warn_of_late_start("call `.node.start()` of the extension when a worker has loaded the application")
        self._start()

    def _start_at_boot(self) -> None:
        if self is not _latest:  # a factory may be called twice, and the server then serves the last application
            return
        try:
            self._start()
        except Exception as error:
            LOG.error("! node failed to start, retrying at the next request error=%s", error)


async def _result_of(allowed: Awaitable[bool]) -> bool:
    return await allowed


class _LatestApplication:
    """The application in whose context jobs run. All nodes of an extension share it, as does a test node."""

    def __init__(self) -> None:
        self._app: Flask
        self.describe: Describer | None = None

    def update(self, app: Flask) -> None:
        # A job that calls the factory must not change the application of other jobs. A child process may load
        # the application as part of its first job.
        if self.describe is None or RUNNING.get(None) is None or is_importing_tasks():
            self._app, self.describe = app, note_application(app)

    def context(self) -> AbstractContextManager[Any]:
        return self._app.app_context()


class _FlaskNode(Node):
    """The node of a Flask application.

    Inside a `flask` CLI command, this node is normally not started. It then forwards its calls to a producer, which
    uses the nodes that are already running, or the journal if there are none.
    """

    def __init__(
        self,
        tasks: Any,
        application: _LatestApplication,
        earlier: _FlaskNode | None,
        /,
        *,
        middleware: Iterable[MiddlewareLike] = (),
        **settings: Any,
    ) -> None:
        self._application = application
        super().__init__(tasks, middleware=[application.context, *middleware], **settings)
        declare_server(self)
        self._given = ({"middleware": middleware, **settings}, setting_variables())
        self._earlier: _FlaskNode | None = earlier if earlier is None or earlier.is_started else earlier._earlier
        self._producer = producer_of(self, "your web server or `zhero run app:node`")
        self._is_in_command = False

    @property
    def describe_framework(self) -> Describer | None:
        """The function that describes the latest application to child processes."""
        return self._application.describe

    @property
    def is_started(self) -> bool:
        """Whether this node itself is starting or running. In a test, `state` can be that of the test node."""
        return self._lifecycle.state in (NodeState.STARTING, NodeState.RUNNING)

    def has_options(self, options: dict[str, Any]) -> bool:
        """Return whether a new node with these options would have the settings of this node."""
        return self._given == ({"middleware": (), **options}, setting_variables())

    def start(self) -> None:
        """Stop the node that the extension has started for an earlier application, and start this node."""
        if (earlier := self._earlier) is not None and self._substitute() is None:
            earlier.stop()
            self._earlier = None
        super().start()

    def _is_client(self) -> bool:
        if self.state != "new" or parent_node() is not None:
            return False
        if not self._is_in_command:  # remembered, because the command's other threads have no click context
            context = import_module("click").get_current_context(silent=True)
            self._is_in_command = context is not None and context.find_object(ScriptInfo) is not None
        return self._is_in_command

    @property
    def _channel(self) -> Channel:
        return channel_of(self._producer) if self._is_client() else super()._channel
