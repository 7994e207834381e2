"""`manage.py zhero`: a process that runs tasks and serves no requests."""

import logging
from typing import Any

from zhero._api.hosting.console_log import add_level_option, console_log, level_number, set_levels
from zhero._api.hosting.reloading import restart_after_edits
from zhero._api.hosting.serving import run
from zhero._integrations.django.backend import Backend, configured_processes, process_for
from zhero._integrations.django.contract import BaseCommand, CommandError, task_backends
from zhero._integrations.django.process import import_urlconf
from zhero._runtime.settings.process_kind import is_reloaded
from zhero._system.errors import ConfigError
from zhero._system.os.init_process import continue_below_init


class Command(BaseCommand):  # type: ignore[misc]  # pyright: ignore[reportUntypedBaseClass]
    """A management command that runs a node until SIGTERM or Ctrl-C."""

    help = "Run tasks until SIGTERM or Ctrl-C; running tasks finish first."

    def add_arguments(self, parser: Any) -> None:
        parser.add_argument(
            "--backend",
            default="default",
            help="name of the backend in the TASKS setting; if omitted, `default` is used",
        )
        parser.add_argument("--reload", action="store_true", help="restart the process after each edit in the project")
        add_level_option(parser)

    def execute(self, *args: Any, **options: Any) -> None:
        """Run the command. With `--reload`, only the child runs Django's checks, so that an error waits for an edit."""
        if not options.get("reload") or is_reloaded():
            super().execute(*args, **options)  # pyright: ignore[reportUnknownMemberType]
            return
        continue_below_init()
        try:
            has_ended_cleanly = restart_after_edits()
        except ConfigError as error:
            raise CommandError(str(error)) from None
        if not has_ended_cleanly:
            raise CommandError("the process that ran the tasks did not stop cleanly")

    def handle(self, *args: Any, **options: Any) -> None:
        """Run this process's node until it stops. Tasks that enqueue further jobs use the same node.

        Raises:
            CommandError: The backend is not a zhero backend, or jobs were lost.
        """
        continue_below_init()
        import_urlconf()
        backend = task_backends[options["backend"]]
        with_celery = [process for process in configured_processes() if process.celery_app is not None]
        if isinstance(backend, Backend):
            process = process_for(backend)
        elif with_celery and options["backend"] == "default":
            process = with_celery[0]
        else:
            raise CommandError(f'TASKS["{options["backend"]}"] is not a zhero.django.Backend')
        with console_log():
            node = process.node()
            own_level = {0: logging.WARNING, 1: None}.get(options["verbosity"], logging.DEBUG)
            set_levels(level_number(options["loglevel"]), own_level=own_level)
            lost = run(node)
        if lost:
            raise CommandError(f"accepted jobs that were lost at shutdown: {lost}")
