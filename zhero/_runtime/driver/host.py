"""The program around a node, and what its end means for the node.

A script may never run again, so its node runs the ready jobs before it stops. A server starts again, and its site is
down until then, so its node leaves them in the journal. An integration states that its program is a server. A node that
the application starts by itself counts as part of a script, unless it runs in a known web server.
"""

import os
import signal

from zhero._system.concurrency.reloader_exit import is_reloader_child
from zhero._system.concurrency.server_exit import (
    drain_when_hypercorn_terminates,
    drain_when_uvicorn_stops,
    is_hypercorn_worker,
)
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import DataDirInvalid
from zhero._system.os.signals import TERMINATION, treat_ctrl_break_as_ctrl_c

from ..discovery.surroundings import is_in_container_layer, isolating_platform
from ..settings.process_kind import (
    is_development_server,
    is_flask_server,
    is_server_worker,
    is_test,
    is_web_server,
    uwsgi_stop_warning,
)
from ..settings.settings import Settings


class Host:
    """The program that runs a node.

    Attributes:
        is_server: Whether the program runs until it is stopped, and is then expected to start again.
        has_lifespan: Whether the server stops the node itself, at the end of an ASGI lifespan.
    """

    def __init__(self) -> None:
        self.is_server = self.has_lifespan = False
        drain_when_hypercorn_terminates()  # The node may start in another thread, which cannot handle signals.
        if is_reloader_child():
            treat_ctrl_break_as_ctrl_c()

    def prepare_graceful_stop(self) -> None:
        """Ensure that a graceful stop of the server drains the node, or else warn. Call this when the node starts."""
        is_known, handler = is_web_server(), signal.getsignal(TERMINATION)
        self.is_server |= is_known
        # A program that has its own handler survives uvicorn, and may need the node afterwards.
        waits_for_nodes = (is_known or not callable(handler)) and drain_when_uvicorn_stops()
        # Some known servers install their handlers after the node has started, or outside Python.
        is_killed = handler is signal.SIG_DFL and not (is_known or waits_for_nodes or is_server_worker())
        if warning := uwsgi_stop_warning():
            LOG.warning("! %s", warning)
        elif handler is signal.SIG_DFL and is_hypercorn_worker():
            LOG.warning(
                "! with several workers, hypercorn can kill running jobs when it stops: create the node in the main "
                "thread, or wrap a Django application with `zhero.django.asgi`"
            )
        elif self.is_server and is_killed and not (self.has_lifespan or is_test() or is_development_server()):
            LOG.warning(
                f"! this server has no handler for {TERMINATION.name}, which therefore kills running jobs: stop it "
                f"with SIGINT, or add `signal.signal(signal.{TERMINATION.name}, lambda *_: sys.exit())` to the "
                "application"
            )

    def will_restart(self, settings: Settings) -> bool:
        """Return whether the program is expected to start again, and not with an empty disk in place of its journal."""
        return self.is_server and not (settings.durable_disk and _vanishing_place(settings))


def refuse_vanishing_disk(settings: Settings) -> None:
    """Raise `DataDirInvalid` if all jobs of a production server would end with its container."""
    is_production = not (is_test() or is_development_server() or is_flask_server())
    platform = isolating_platform(os.environ)  # There, `join` reaches no other instance.
    is_lone_member = (not settings.join or platform is not None) and settings.nodes_per_host != 0
    if is_production and is_lone_member and (place := _vanishing_place(settings)):
        others = "set `join` so that other nodes keep the jobs"
        if platform is not None:
            others = f"use a service whose instances can reach each other ({platform.advice})"
        raise DataDirInvalid(
            f"{settings.data_dir} is {place}, so every waiting job would be lost at the next deploy. Mount a "
            f'volume and set `data_dir` to it, or {others}, or accept the loss with data_dir="none"'
        )


def _vanishing_place(settings: Settings) -> str:
    """Describe where the journal is if that disk is known to end with this instance. Otherwise return ""."""
    is_declared_durable = settings.durable_disk and settings.origins["durable_disk"] != "default"
    if settings.data_dir is None or settings.durability == "memory" or is_declared_durable:
        return ""
    folder = next(path for path in (settings.data_dir, *settings.data_dir.absolute().parents) if os.path.exists(path))
    if is_in_container_layer(folder):
        return "in the writable layer of a container"
    platform = isolating_platform(os.environ)
    if platform is not None and folder.stat().st_dev in (os.stat(os.sep).st_dev, settings.project.folder.stat().st_dev):
        return f"on a temporary disk of {platform.name}"
    return ""
