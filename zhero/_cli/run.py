"""`zhero run`: run a node until it receives a stop signal.

`zhero.serve` handles the signals and the shutdown. If accepted jobs are lost at shutdown, the command prints their
number and exits with code 1.
"""

import argparse
import asyncio
import importlib
import logging
import sys
from contextlib import AsyncExitStack
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from zhero._api.hosting.child_process import fork_server_from
from zhero._api.hosting.console_log import console_log, level_number, set_levels
from zhero._api.hosting.reloading import restart_after_edits
from zhero._api.hosting.serving import exit_when_stuck, loop_factory, serve
from zhero._api.node.node import Node
from zhero._api.tasks.loader import integration_tasks, load
from zhero._runtime.discovery.files import decode_text
from zhero._runtime.discovery.secrets import check_permissions
from zhero._runtime.settings import resolve as settings
from zhero._runtime.settings.fields import AUTO, NO_DATA
from zhero._runtime.settings.process_kind import is_reloaded, is_test
from zhero._system.errors import ConfigError, ZheroError
from zhero._system.os.init_process import continue_below_init

from .output import print_notice
from .parser import connection_settings

PASSWORD_MIN_LENGTH = 12


def run(args: argparse.Namespace) -> bool:
    """Run a node until it stops, and return whether all accepted jobs have survived."""
    continue_below_init()
    if args.reload and not is_reloaded():
        return restart_after_edits(
            settings.resolve(tasks=args.tasks, durability="memory", durable_disk=False).tasks or ()
        )
    with console_log():
        # A Celery application is imported outside the event loop, because its modules may use Django's ORM.
        made = None if args.celery is None else _make_node(args)
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            lost = runner.run(_serve(args, made))
    if lost:
        print_notice(f"accepted jobs that were lost at shutdown: {lost}")
    return not lost


async def _serve(args: argparse.Namespace, made: Node | None) -> int:
    password = None if args.web_password_file is None else _read_password(args.web_password_file)
    if password is not None and args.web is None:
        raise ConfigError("--web-password-file requires --web, which serves the dashboard")
    node = made or _make_node(args)
    _set_levels(args)
    async with AsyncExitStack() as stack:
        stack.enter_context(exit_when_stuck(node))
        if args.web is not None:
            from zhero._dashboard.server import DashboardServer  # Imported late: most nodes serve no dashboard.
            from zhero._dashboard.site import Dashboard

            site = Dashboard(node, password=password)
            web = await stack.enter_async_context(DashboardServer(site, *args.web))
            # Printed, not logged: the application's log handlers must not receive the token.
            print(f"dashboard at {site.link(web.url)}", file=sys.stderr, flush=True)
        return await serve(node, drain_timeout=args.drain_timeout)


def _set_levels(args: argparse.Namespace) -> None:
    set_levels(level_number(args.loglevel), own_level=logging.DEBUG if args.verbose else None)


def _read_password(file: Path) -> str:
    """Read a password from the first line of a file."""
    try:
        with file.open("rb") as stream:
            password = decode_text(stream.read()).partition("\n")[0].strip()
            if len(password) < PASSWORD_MIN_LENGTH:
                raise ConfigError(f"use a password of {PASSWORD_MIN_LENGTH} characters or more")
            check_permissions(stream.fileno(), "the file", "secret")
    except (OSError, ValueError, ConfigError) as error:
        raise ConfigError(f"--web-password-file {file}: {error}") from None
    return password


def _make_node(args: argparse.Namespace) -> Node:
    """Create or import the node."""
    sys.path.insert(0, str(Path.cwd()))  # Let task files and the application import each other by module name.
    options: dict[str, Any] = {
        name: getattr(args, name)
        for name in ("tasks", "name", "bind", "advertise", "profile", "cluster", "workers", "queues")
    }
    options |= connection_settings(args)
    options["data_dir"] = NO_DATA if args.no_data else args.data_dir
    options["durability"] = args.durability
    if args.node is None:
        origins = settings.resolve(durability="memory", durable_disk=False).origins
        is_unset = options["data_dir"] is None and origins["data_dir"] == "default"
        if is_unset and not is_test():  # A test cluster has a journal only on request.
            options["data_dir"] = AUTO
        if args.celery is not None:
            return _make_celery_node(args, options)
        default = (Path("tasks"),) if Path("tasks").exists() else ()  # A node needs no tasks.
        paths = settings.resolve(tasks=args.tasks).tasks or default
        # The loaded modules can declare further tasks through an integration, such as FastAPI's lifespan.
        options["tasks"] = [*load(paths), *integration_tasks.values()]
        return Node(**options, drain_timeout=args.drain_timeout)
    conflicting = [name for name, value in {**options, "celery": args.celery}.items() if value is not None]
    if conflicting:
        raise ConfigError(f"--{conflicting[0]} cannot be used with {args.node}, because that node has its own settings")
    return import_node(args.node)


def _make_celery_node(args: argparse.Namespace, options: dict[str, Any]) -> Node:
    if find_spec("celery") is None:
        raise ConfigError("--celery needs Celery: install zhero with the extra `celery`")
    from zhero._integrations.celery.nodes import CeleryNode  # Imported late: Celery is optional.

    node = CeleryNode(args.celery, **options, drain_timeout=args.drain_timeout)
    level = logging.DEBUG if args.verbose else level_number(args.loglevel)
    needs_fork = node._become_worker(level)  # pyright: ignore[reportPrivateUsage]
    _set_levels(args)  # The fork server inherits them.
    if needs_fork:
        fork_server_from(node)
    return node


def import_node(reference: str) -> Node:
    """Import the node that `module:name` refers to. If the name is a function, call it to get the node.

    Raises:
        ConfigError: The import fails, or does not produce a node.
    """
    module_name, colon, name = reference.partition(":")
    if not module_name or not colon or not name:
        raise ConfigError(f"{reference!r} is not MODULE:NODE, such as app.main:node")
    try:
        target: Any = importlib.import_module(module_name)
        for part in name.split("."):
            target = getattr(target, part)
        if not isinstance(target, Node) and callable(target):
            target = target()
    except ZheroError:
        raise
    except Exception as error:  # Application code can raise anything.
        raise ConfigError(f"cannot load a node from {reference}: {type(error).__name__}: {error}") from error
    if not isinstance(target, Node):
        raise ConfigError(f"{reference} is neither a zhero.Node nor a function that returns one")
    return target
