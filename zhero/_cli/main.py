"""The entry point of the `zhero` command.

| exit code | meaning |
|---|---|
| 0 | Success. |
| 1 | The operation failed: a job failed, a port is in use, jobs were lost, or a check found a problem. |
| 2 | Usage error: an invalid option, setting, task or argument, or an unknown task. |
| 3 | No cluster was reached. |
| 130 | Interrupted by Ctrl-C. |

An error is printed as one line on stderr, without a traceback. A closed output pipe is not an error.

Imports are lazy, so that each command loads only its own modules. It does so before it begins its work.
"""

import argparse
import atexit
import gc
import io
import os
import sys
from collections.abc import Sequence
from pathlib import PurePath
from typing import cast
lazy import asyncio

from zhero._system.errors import ConfigError, JobNotFound, NotReached, TaskError, ZheroError
from zhero._system.os.terminals import is_output_closed
from zhero._version import __version__
lazy from zhero._api.client.client import Client
lazy from zhero._runtime.discovery.identity import make_key_file
lazy from zhero._runtime.discovery.secrets import generate as generate_key
lazy from zhero._runtime.discovery.secrets import make_secret_file
lazy from zhero._runtime.settings import resolve as settings
lazy from zhero._runtime.settings.schema import schema

from .output import print_notice, show_json, show_table
from .parser import build_parser, connection_settings
lazy from .check_replay import check_replay
lazy from .commands import COMMANDS
lazy from .completion import completion_script
lazy from .doctor import doctor
lazy from .exports import run_export_command
lazy from .generate import generate
lazy from .job_details import explain_missing_job
lazy from .run import run

SUCCESS, FAILED, WRONG_USAGE, NOT_REACHED, INTERRUPTED = 0, 1, 2, 3, 130


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command and return its exit code. `argv` defaults to `sys.argv[1:]`."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")  # Do not fail on a character that the terminal cannot show.
    try:
        parser = build_parser(__version__)
        args = parser.parse_command(argv)
        if args.command is None:
            parser.print_help()
            return WRONG_USAGE
        succeeded = _run_command(args, parser)
        sys.stdout.flush()
    except SystemExit as stop:  # argparse has already printed its message.
        return stop.code if isinstance(stop.code, int) else FAILED
    except KeyboardInterrupt:
        return INTERRUPTED
    except (ZheroError, OSError) as error:
        if is_output_closed(error):
            # Discard buffered output, so that the flush at interpreter exit does not raise again.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            return SUCCESS
        print_notice(str(error))
        return _exit_code(error)
    return SUCCESS if succeeded else FAILED


def _run_command(args: argparse.Namespace, parser: argparse.ArgumentParser) -> bool:
    if args.command == "run":
        return run(args)
    if args.command == "generate":
        for file in generate(args.name, args.scope, args.frequency, args.dir):
            print(file)
        return True
    if args.command == "keygen":
        if args.file is not None:
            make_secret_file(args.file)
            print(args.file)
        else:
            print(generate_key() if args.node is None else make_key_file(args.node))
        return True
    if args.command == "config":
        if args.schema:
            show_json(schema())
        else:
            _show_config(as_json=args.json)
        return True
    if args.command == "completion":
        print(completion_script(args.shell, parser))
        return True
    if args.command == "doctor":
        return doctor(args)
    if args.command == "check-replay":
        return check_replay(args)
    if args.command in ("export", "import") or getattr(args, "data_dir", None) or getattr(args, "salvage", False):
        return run_export_command(args)
    # Collecting the modules at exit is slow, and these commands run no application code that needs its finalizers.
    atexit.register(gc.freeze)
    return asyncio.run(_run_client_command(args))


async def _run_client_command(args: argparse.Namespace) -> bool:
    async with Client(args.cluster, **connection_settings(args)) as client:
        try:
            return await COMMANDS[args.command](client, args)
        except JobNotFound as error:
            raise await explain_missing_job(client, getattr(args, "id", None) or "", error) from None


def _show_config(*, as_json: bool) -> None:
    explained = settings.resolve().explain()
    if as_json:
        show_json({name: {"value": _with_text_paths(value), "origin": origin} for name, value, origin in explained})
    else:
        show_table(("SETTING", "VALUE", "ORIGIN"), explained)


def _with_text_paths(value: object) -> object:
    if isinstance(value, list | tuple):
        return [_with_text_paths(item) for item in cast("list[object]", value)]
    return str(value) if isinstance(value, PurePath) else value


def _exit_code(error: Exception) -> int:
    if isinstance(error, NotReached):
        return NOT_REACHED
    return WRONG_USAGE if isinstance(error, ConfigError | TaskError) else FAILED
