"""The argument parser of the `zhero` command: commands, options and help texts.

A usage error prints one line on stderr and exits with code 2. Options that correspond to settings are not validated
here. The `settings` package validates them, so that an error has the same message for an option, an environment
variable and a file.
"""

import argparse
import json
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, Literal, NoReturn, cast

from zhero._api.hosting.console_log import add_level_option
from zhero._system.diagnostics.logger import printable
from zhero._system.diagnostics.spelling import closest_match
from zhero._system.units import number_or_text, parse_duration
lazy from zhero._model.rules.tags import check_tags
lazy from zhero._model.schema.limits import DURATION_MAX_MS
lazy from zhero._model.views.problems import KINDS
lazy from zhero._model.views.redaction import redact_keys
lazy from zhero._runtime.discovery.directory import PORT_MAX

from .limit_options import add_limit_options, limit_options_problem
from .output import print_notice
from .times import lacks_date, parse_time

STAGES = ("waiting", "scheduled", "retrying", "suspended", "running")
"""The values of `--stage`. Importing them from the core would slow down `zhero --help`."""
DEFAULT_LIST_COUNT = 50
"""The number of jobs that a table lists unless `--limit` is given."""
REFRESH_MIN_S, REFRESH_MAX_S = 0.1, 3600
"""The minimum and maximum refresh interval of `zhero top`.

Each refresh queries every member, so a very short interval would put load on the cluster.
"""


class Parser(argparse.ArgumentParser):
    """An `ArgumentParser` that prints errors on one line and suggests corrections for typos."""

    def parse_command(self, argv: Sequence[str] | None) -> argparse.Namespace:
        """Parse a command line like `parse_args`, and also check the options that depend on each other."""
        args, unknown = self.parse_known_args(argv)
        command = commands_of(self).get(args.command, self)
        if unknown:
            option = next((text.partition("=")[0] for text in reversed(unknown) if text.startswith("--")), "")
            command.error(_with_suggestion(f"unrecognized arguments: {' '.join(unknown)}", option, options_of(command)))
        if args.command in ("retry", "discard") and (problem := _target_problem(args)):
            command.error(problem)
        if args.command == "cancel" and (problem := _cancel_problem(args)):
            command.error(problem)
        if args.command in ("pause", "resume") and args.name is None and not _has_exact_filter(args):
            command.error("one of NAME, --queue, --tag and --param is required")
        if args.command == "plan" and args.act is not None and args.tags:
            command.error("--tag sets the tags of a schedule, and cannot be used with another action")
        if args.command == "limits" and (problem := limit_options_problem(args)):
            command.error(problem)
        if args.command == "status" and args.wait is not None and not args.check:
            command.error("--wait needs --check")
        if args.command == "status" and args.ignore and not args.check:
            command.error("--ignore needs --check")
        if getattr(args, "task_filter", None) is not None:
            args.name = args.task_filter
        tags: list[tuple[str, str]] = getattr(args, "tags", [])
        if len(dict(tags)) < len(tags):
            command.error("--tag is given twice with one name, but a job has only one value for each tag")
        counts = Counter[str](name for name, _ in getattr(args, "params", ()))
        for name in [name for name, count in counts.items() if count > 1]:
            print_notice(f"-p {name} is given more than once, and only its last value is used")
        return args

    def error(self, message: str) -> NoReturn:
        if unknown := re.match(r"argument COMMAND: invalid choice: '([^']*)'", message):
            message = _with_suggestion(f"unknown command {unknown[1]!r}", unknown[1], list(commands_of(self)))
        self.exit(2, f"zhero: {printable(redact_keys(message))} (see {self.prog} --help)\n")


def _with_suggestion(message: str, unknown: str, known: list[str]) -> str:
    suggestion = closest_match(unknown, known)
    return f"{message}; did you mean {suggestion}?" if suggestion else message


def _has_exact_filter(args: argparse.Namespace) -> bool:
    return args.queue is not None or bool(args.tags or args.params)


def _target_problem(args: argparse.Namespace) -> str | None:
    """Return what is wrong with the selection of jobs for `zhero retry` or `zhero discard`, or None."""
    has_filter = args.text is not None or args.error is not None or _has_exact_filter(args)
    if getattr(args, "from_step", None) is not None and args.id is None:
        return "--from-step needs the ID of one job"
    if args.id is not None or args.held:
        return "a filter selects failed jobs, and cannot be used with an ID or --held" if has_filter else None
    required = "one of ID, --all, --queue, --tag, --param, --text, --error and --held is required"
    return None if has_filter or args.all is not None else required


def _cancel_problem(args: argparse.Namespace) -> str | None:
    has_filter = any((args.all, args.stage, args.text)) or _has_exact_filter(args)
    if args.id is None:
        return None if has_filter else "one of ID, --all, --queue, --tag, --param, --stage and --text is required"
    return "an ID cannot be used with a filter or --until" if has_filter or args.until is not None else None


def connection_settings(args: argparse.Namespace) -> dict[str, Any]:
    """Return the options with which a command reaches a node, by the names of their settings."""
    return {name: getattr(args, name) for name in ("join", "secret_file", "key_file", "allow", "insecure")}


def commands_of(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """Return the subcommands of a parser, by name."""
    for action in parser._actions:  # pyright: ignore[reportPrivateUsage]  # argparse has no public accessor.
        if isinstance(action, argparse._SubParsersAction):  # pyright: ignore[reportPrivateUsage]
            return dict(cast("Mapping[str, argparse.ArgumentParser]", vars(action)["choices"]))
    return {}


def options_of(parser: argparse.ArgumentParser) -> list[str]:
    """Return the long options of a command."""
    actions = parser._actions  # pyright: ignore[reportPrivateUsage]
    return [option for action in actions for option in action.option_strings if option.startswith("--")]


_PLAN_EXAMPLE = 'zhero plan sync-acme sync -p customer=7 --cron "0 * * * *"'
_JOB_ID_HELP = "id of the job, as `zhero jobs` or `zhero failed` lists it"
_ERROR_HELP = "the failed jobs with this error, as `zhero failed --group` prints it"
_JSON_HELP = "print the output as one JSON document"

_AddCommand = Callable[[str, str, str], argparse.ArgumentParser]
"""Adds a command, given its name, its help text and an example."""


def build_parser(version: str) -> Parser:
    """Build the parser for all commands. The parsed namespace has the command's name in `command`."""
    parser = Parser(
        prog="zhero",
        description="Background tasks with no broker: your processes are the cluster.",
        allow_abbrev=False,
    )
    parser.add_argument("--version", action="version", version=f"zhero {version}")
    commands = parser.add_subparsers(dest="command", metavar="COMMAND")

    def add(name: str, help_text: str, example: str) -> argparse.ArgumentParser:
        return commands.add_parser(
            name,
            help=help_text,
            description=f"{help_text[0].upper()}{help_text[1:]}.",
            epilog=f"example:\n  {example}",
            formatter_class=argparse.RawDescriptionHelpFormatter,
            allow_abbrev=False,
        )

    help_text = "run a node until SIGTERM or Ctrl-C, then shut it down gracefully"
    _add_run(add("run", help_text, "zhero run --tasks tasks --workers 16"))
    _add_enqueue(add("enqueue", "enqueue a job", "zhero enqueue send_email -p to=ann@example.com --wait"))

    _add_cluster_queries(add)
    _add_job_queries(add)
    _add_history_queries(add)
    _add_job_actions(add)
    _add_task_actions(add)
    _add_backups(add)
    _add_setup_tools(add)
    _add_diagnostics(add)
    return parser


def _add_cluster_queries(add: _AddCommand) -> None:
    status = add("status", "summarize the cluster: members, jobs and problems", "zhero status --long")
    status.add_argument("--long", action="store_true", help="show each member, queue and schedule")
    status.add_argument(
        "--check",
        action="store_true",
        help="print whether it is safe to restart a node, and exit with 1 if there is a problem",
    )
    status.add_argument(
        "--wait",
        type=_parse_duration,
        metavar="DURATION",
        help="with --check: wait until it is safe to restart the next node, and exit with 1 only if it is not",
    )
    status.add_argument(
        "--ignore",
        action="append",
        default=[],
        type=_parse_problem_kind,
        metavar="KIND",
        help="with --check: show problems of this kind, such as awaited_journal, but do not count them; repeatable",
    )
    members = add("members", "list the members of the cluster", "zhero members")
    schedules = add("schedules", "list the schedules with their last and next runs", "zhero schedules")
    stats = add(
        "stats", "show how many jobs were enqueued, succeeded or failed since the members started", "zhero stats"
    )
    help_text = "list the concurrency limits and rate limits with their current use, or override one"
    limits = add("limits", help_text, "zhero limits customers --key 7 --running 20 --for 2h")
    add_limit_options(limits, _parse_text, _parse_duration)
    queues = add("queues", "list the named queues with their jobs and slots", "zhero queues")
    _add_query_options(status, members, schedules, stats, limits, queues)
    top = add("top", "show live cluster activity until Ctrl-C", "zhero top --every 5")
    top.add_argument(
        "--every", type=_parse_refresh_interval, default=1.0, metavar="DURATION", help="refresh interval; default: 1s"
    )
    top.add_argument("--json", action="store_true", help="print one line of JSON for each refresh")
    _add_connection_options(top)


def _add_job_queries(add: _AddCommand) -> None:
    jobs = add("jobs", "list unfinished jobs, in the order in which they are due", "zhero jobs --name send_email")
    failed = add("failed", "list permanently failed jobs, newest first", "zhero failed --since 12h --group")
    jobs.add_argument("--stage", choices=STAGES, help="list only jobs in this stage")
    grouping = failed.add_mutually_exclusive_group()
    grouping.add_argument("--group", action="store_true", help="count the failed jobs by task and error")
    grouping.add_argument("--attempts", action="store_true", help="count failed attempts instead, also retried ones")
    grouping.add_argument("--error", type=_parse_text, help=f"list {_ERROR_HELP}")
    _add_time_range(failed, None, "")
    for command in (jobs, failed):
        _add_task_filter(command, "list only jobs of this task")
        _add_exact_filter(command, "list only jobs")
        command.add_argument("--text", default="", help="list only jobs whose arguments or error contain this text")
        help_text = f"maximum number of jobs; default: {DEFAULT_LIST_COUNT}, or all with --json"
        command.add_argument("--limit", type=_parse_count, metavar="COUNT", help=help_text)
        _add_journal_options(command)
    job = add(
        "job", "show the state, arguments, steps and attempts of one job, and why it is waiting", "zhero job order-17"
    )
    job.add_argument("id", metavar="ID", help=_JOB_ID_HELP)
    shown = job.add_mutually_exclusive_group()
    shown.add_argument("--stack", action="store_true", help="show the current stack trace of a running job")
    shown.add_argument("--follow", action="store_true", help="print the job's output until the job ends")
    workflow = add("workflow", "print the steps of a workflow as a tree", "zhero workflow import-17")
    workflow.add_argument("id", metavar="ID", help="id of the workflow or of one of its steps")
    _add_query_options(jobs, failed, job, workflow)


def _add_history_queries(add: _AddCommand) -> None:
    search = add("search", "find waiting, running, failed and finished jobs", "zhero search 4711")
    search.add_argument("text", type=_parse_text, metavar="TEXT", help="an id, a task, an error or an argument value")
    _add_task_filter(search, "find only jobs of this task")
    _add_exact_filter(search, "find only jobs")
    history = add("history", "list finished jobs, newest first", "zhero history send_invoice -p customer=7 --since 1d")
    _add_history(history)
    for command in (search, history):
        help_text = f"maximum number of jobs, up to 1000; default: {DEFAULT_LIST_COUNT}"
        command.add_argument("--limit", type=_parse_count, default=DEFAULT_LIST_COUNT, metavar="COUNT", help=help_text)
        command.add_argument("--after", metavar="CURSOR", help="continue after the previous page")
    help_text = "show the counts, wait times and run times of tasks over time, and which tasks got slower"
    durations = add("durations", help_text, "zhero durations --since 1d")
    _add_task_filter(durations, "show each minute or hour of this task")
    _add_time_range(durations, timedelta(hours=1), "; default: 1h")
    help_text = "length of each period; default: minute for up to six hours, otherwise hour"
    durations.add_argument("--step", choices=("minute", "hour"), help=help_text)
    _add_query_options(search, history, durations)


def _add_job_actions(add: _AddCommand) -> None:
    example_id = "0123456789abcdef0123456789abcdef"
    help_text = "cancel a waiting or running job, or all waiting jobs that match a filter"
    _add_cancel(add("cancel", help_text, "zhero cancel --all send_email -p customer=7"))
    wake = add("wake", "run a scheduled or retrying job now", f"zhero wake {example_id}")
    wake.add_argument("id", metavar="ID", help=_JOB_ID_HELP)
    _add_connection_options(wake)
    reschedule = add("reschedule", "change the time or priority of a waiting job", "zhero reschedule mail-7 --in 1h")
    reschedule.add_argument("id", metavar="ID", help=_JOB_ID_HELP)
    _add_time_and_priority(reschedule)
    _add_connection_options(reschedule)
    erase = add("erase", "cancel jobs, and remove all of their data for good", "zhero erase --tag tenant=acme")
    erase.add_argument("id", nargs="?", metavar="ID", help=_JOB_ID_HELP)
    _add_tags(erase, "erase the jobs and schedules that have this tag")
    erase.add_argument("--yes", action="store_true", help="do not ask first")
    _add_connection_options(erase)
    send = add("send", "send a message to a job", "zhero send refund-17 approval true")
    send.add_argument("id", metavar="ID", help=_JOB_ID_HELP)
    send.add_argument("message", type=_parse_text, metavar="NAME", help="name of the message")
    send.add_argument("value", metavar="VALUE", help="the value, written like the value of `zhero enqueue -p`")
    send.add_argument(
        "--key", default="", help="the key that the job passes to `receive`, or in a queue an idempotency key"
    )
    send.add_argument(
        "--queued", action="store_true", help="queue the message although the job has not asked for it yet"
    )
    _add_connection_options(send)
    for name, help_text in (("retry", "run a failed job again"), ("discard", "delete a failed job")):
        command = add(name, help_text, f"zhero {name} {example_id}")
        target = command.add_mutually_exclusive_group()
        target.add_argument("id", nargs="?", metavar="ID", help=_JOB_ID_HELP)
        target.add_argument("--all", type=_parse_text, metavar="TASK", help=f"{name} all failed jobs of this task")
        target.add_argument("--held", action="store_true", help=f"{name} all held jobs")
        _add_exact_filter(command, f"{name} the failed jobs")
        help_text = f"{name} the failed jobs whose arguments or error contain this text"
        command.add_argument("--text", type=_parse_text, help=help_text)
        command.add_argument("--error", type=_parse_text, help=f"{name} {_ERROR_HELP}")
        if name == "retry":
            help_text = "repeat the job's durable steps from the one with this number, as `zhero job` shows it"
            command.add_argument("--from-step", type=_parse_count, metavar="N", help=help_text)
        _add_connection_options(command)
    run_again = add("run-again", "enqueue a new job with the arguments of a finished job", "zhero run-again order-17")
    run_again.add_argument("id", metavar="ID", help="id of the job, as `zhero history` lists it")
    _add_connection_options(run_again)


def _add_cancel(cancel: argparse.ArgumentParser) -> None:
    cancel.add_argument("id", nargs="?", metavar="ID", help=_JOB_ID_HELP)
    cancel.add_argument("--all", type=_parse_text, metavar="TASK", help="cancel the waiting jobs of this task")
    _add_exact_filter(cancel, "cancel the waiting jobs")
    stages = [stage for stage in STAGES if stage != "running"]
    cancel.add_argument("--stage", choices=stages, help="cancel the jobs in this stage")
    cancel.add_argument(
        "--text", type=_parse_text, help="cancel the waiting jobs whose arguments or error contain this"
    )
    help_text = "spare the jobs that were enqueued later: how long ago, such as 10m, or a time; default: now"
    cancel.add_argument("--until", type=partial(_parse_duration_or_time, side="past"), metavar="WHEN", help=help_text)
    cancel.add_argument("--yes", action="store_true", help="do not ask before cancelling the jobs that match")
    _add_connection_options(cancel)


def _add_task_actions(add: _AddCommand) -> None:
    for name, help_text in (
        ("stop-task", "stop scheduling new runs of a periodic task; also works during a run"),
        ("start-task", "restart the stopped schedule of a periodic task"),
    ):
        command = add(name, help_text, f"zhero {name} say_hello")
        command.add_argument("name", metavar="NAME", help="name of the task")
        _add_connection_options(command)

    _add_plan(add("plan", "create, change or remove a named schedule", _PLAN_EXAMPLE))
    help_text = "pause a task, a queue or the jobs with some tags: they are still accepted, but do not start"
    pause = add("pause", help_text, "zhero pause send_email -p customer=7 --for 1h")
    help_text = "how long to pause, such as 90s, 10m, 1h or 2d; default: until it is resumed"
    pause.add_argument("--for", dest="for_s", type=_parse_duration, metavar="DURATION", help=help_text)
    resume = add("resume", "undo the pause that has the same filter", "zhero resume send_email -p customer=7")
    for command in (pause, resume):
        command.add_argument("name", nargs="?", metavar="NAME", help="name of the task")
        _add_exact_filter(command, "select only jobs")
        _add_connection_options(command)


def _add_backups(add: _AddCommand) -> None:
    export = add("export", "write all jobs, failed jobs, schedules and pauses to a file", "zhero export jobs.jsonl")
    export.add_argument("file", metavar="FILE", help="file to write, readable only by you; - for standard output")
    _add_journal_options(export)
    _add_connection_options(export)
    restore = add("import", "add the contents of an export to the cluster, once", "zhero import jobs.jsonl --paused")
    restore.add_argument("file", metavar="FILE", help="file from `zhero export`; - for standard input")
    restore.add_argument("--paused", action="store_true", help="pause the imported tasks, so that no job starts")
    _add_connection_options(restore)
    help_text = "list the unfinished jobs of an export that the current code would fail"
    check = add("check-replay", help_text, "zhero check-replay jobs.jsonl app.main:node")
    check.add_argument("file", metavar="FILE", help="file from `zhero export`; - for standard input")
    help_text = "folder or file of tasks, or MODULE:NODE; default: as for `zhero run`, and the Django project"
    check.add_argument("tasks", nargs="?", metavar="TASKS", help=help_text)
    help_text = "time limit for the replay of one job; default: 30s"
    check.add_argument("--timeout", type=_parse_duration, default=30, metavar="DURATION", help=help_text)


def _add_setup_tools(add: _AddCommand) -> None:
    _add_generate(add("generate", "create the file of a new task, and a test for it", "zhero generate say_hello"))
    keygen = add("keygen", "generate a secret that all nodes of a cluster share", "zhero keygen zhero.secret")
    destination = keygen.add_mutually_exclusive_group()
    help_text = "write the secret to this file, readable only by you; default: print it"
    destination.add_argument("file", nargs="?", type=Path, metavar="FILE", help=help_text)
    help_text = "instead of a shared secret, write a private key for one node to this file, and print its public key"
    destination.add_argument("--node", type=Path, metavar="FILE", help=help_text)
    config = add("config", "show each setting, its value and where it was set", "zhero config")
    output_format = config.add_mutually_exclusive_group()
    output_format.add_argument("--json", action="store_true", help=_JSON_HELP)
    help_text = "print the JSON schema of [tool.zhero] and zhero.toml, for editors"
    output_format.add_argument("--schema", action="store_true", help=help_text)
    completion = add("completion", "print a shell completion script", "zhero completion bash")
    completion.add_argument("shell", choices=("bash", "zsh", "fish"), help="the shell that will load the script")


def _add_diagnostics(add: _AddCommand) -> None:
    ui = add("ui", "serve the dashboard and open it in a browser, until Ctrl-C", "zhero ui")
    _add_web(ui, "--port", "serve the dashboard at this address; default: a free port")
    ui.add_argument("--no-browser", action="store_true", help="print the URL without opening a browser")
    ui.add_argument(
        "--print-token",
        action="store_true",
        help="print the access token of the dashboard that your application serves, and exit",
    )
    ui.add_argument(
        "--read-only",
        action="store_true",
        help="make the dashboard read-only, so that users cannot retry or cancel jobs, for example",
    )
    _add_connection_options(ui)
    doctor = add("doctor", "check this host and the cluster for problems, and suggest fixes", "zhero doctor")
    doctor.add_argument(
        "--fix", action="store_true", help="remove the registration files of dead nodes from the runtime directory"
    )
    _add_query_options(doctor)


def _add_query_options(*commands: argparse.ArgumentParser) -> None:
    for command in commands:
        command.add_argument("--json", action="store_true", help=_JSON_HELP)
        _add_connection_options(command)


def _add_connection_options(command: argparse.ArgumentParser) -> None:
    """Add the options that a client command needs to find the cluster and connect to it."""
    _add_cluster(command)
    _add_security_options(command, "connect without encryption; the nodes must also run with --insecure")
    command.add_argument(
        "--join",
        action="append",
        metavar="ENDPOINT",
        help="node to connect to, such as tcp://127.0.0.1:7040; default: a node that runs on this host",
    )


def _add_journal_options(command: argparse.ArgumentParser) -> None:
    """Add the options with which a command reads the journals of a stopped cluster."""
    command.add_argument(
        "--data-dir",
        action="append",
        type=lambda text: Path(_parse_text(text)),
        metavar="DIR",
        help="read the journals in or below this folder instead of a running cluster; can be repeated",
    )
    command.add_argument("--salvage", action="store_true", help="continue although a journal is damaged or missing")


def _add_cluster(command: argparse.ArgumentParser) -> None:
    command.add_argument("--cluster", metavar="NAME", help="name of the cluster; default: derived from this project")


def _add_security_options(command: argparse.ArgumentParser, insecure_help: str) -> None:
    """Add the command-line options for secrets and keys.

    No option takes the secret itself, because other users could read it in the list of processes.
    """
    command.add_argument(
        "--secret-file",
        metavar="FILE",
        help="file with the cluster's secret; alternatively, set the variable ZHERO_SECRET",
    )
    command.add_argument(
        "--key-file", metavar="FILE", help="file with the private key of this process; use with --allow"
    )
    command.add_argument(
        "--allow", action="append", metavar="KEY", help="public key that may connect, or a file with one key per line"
    )
    command.add_argument("--insecure", action="store_true", default=None, help=insecure_help)


def _add_web(command: argparse.ArgumentParser, option: str, help_text: str) -> None:
    command.add_argument(
        option, type=_parse_address, metavar="[HOST:]PORT", help=f"{help_text}; HOST defaults to 127.0.0.1"
    )


def _add_run(run: argparse.ArgumentParser) -> None:
    run.add_argument(
        "node", nargs="?", metavar="MODULE:NODE", help="a Node in your application, or a function that returns one"
    )
    help_text = "run the tasks and the beat_schedule of a Celery application, such as shop.celery:app"
    run.add_argument("--celery", metavar="MODULE:APP", help=help_text)
    run.add_argument(
        "--tasks", action="append", metavar="DIR", help="folder or file to load tasks from; default: tasks"
    )
    run.add_argument("--name", help="display name of the node; default: host name and process id")
    run.add_argument("--bind", metavar="ENDPOINT", help="address to listen on; default: a free port on 127.0.0.1")
    run.add_argument(
        "--join",
        action="append",
        metavar="ENDPOINT",
        help="node to join, such as tcp://10.0.0.7:7040; can be repeated; default: your nodes on this host",
    )
    run.add_argument("--advertise", metavar="ENDPOINT", help="address that peers connect to, if it differs from --bind")
    run.add_argument("--profile", metavar="NAME", help="timing of failure detection: fast, lan (the default) or wan")
    run.add_argument(
        "--workers",
        type=number_or_text,
        metavar="COUNT",
        help="number of jobs that this node runs at once; with 0, only other nodes run jobs",
    )
    help_text = "named queues to serve, each with its slots, such as default:8,video:1; default: all, with --workers"
    run.add_argument("--queues", metavar="NAME:SLOTS,...", help=help_text)
    storage = run.add_mutually_exclusive_group()
    storage.add_argument(
        "--data-dir",
        metavar="DIR",
        help="folder for the journals, which nodes on one host can share; default: .zhero/CLUSTER",
    )
    storage.add_argument("--no-data", action="store_true", help="disable the journal and keep jobs only in memory")
    run.add_argument(
        "--durability",
        metavar="LEVEL",
        help=(
            "which failures accepted jobs survive on disk: `memory` writes nothing to disk, `process` survives a"
            " process crash, `auto` (the default) a power loss of one host, and `power` one of all hosts at once"
        ),
    )
    run.add_argument(
        "--drain-timeout",
        type=number_or_text,
        metavar="DURATION",
        help="how long running jobs may take to finish when the node shuts down",
    )
    _add_security_options(run, "disable authentication and encryption; use only in a fully trusted network")
    _add_web(run, "--web", "serve the dashboard, /metrics, /live and /ready at this address")
    help_text = "file with a password for the dashboard; without it, the dashboard requires a token"
    run.add_argument("--web-password-file", type=Path, metavar="FILE", help=help_text)
    run.add_argument("--reload", action="store_true", help="restart the process after each edit in the project")
    add_level_option(run)
    run.add_argument("--verbose", action="store_true", help="also log zhero's debug messages")
    _add_cluster(run)


def _add_enqueue(enqueue: argparse.ArgumentParser) -> None:
    enqueue.add_argument("name", metavar="NAME", help="name of the task")
    _add_params(enqueue, "an argument of the task; the value is converted to its annotated type")
    enqueue.add_argument(
        "--json", type=_parse_json_params, default={}, metavar="PARAMS", help="all arguments, as a JSON object"
    )
    _add_time_and_priority(enqueue)
    enqueue.add_argument("--queue", metavar="NAME", help="named queue of the job; default: the queue of the task")
    help_text = "drop the job unless it starts within this long after it is due, such as 10m, or by this time"
    enqueue.add_argument(
        "--expires", type=partial(_parse_duration_or_time, side="future"), metavar="WHEN", help=help_text
    )
    help_text = "enqueue an ordinary job of a periodic task, without affecting its schedule"
    enqueue.add_argument("--extra", action="store_true", default=None, help=help_text)
    _add_tags(enqueue, "a tag of the job, which the jobs that it causes inherit")
    enqueue.add_argument("--wait", action="store_true", help="wait for the job to finish, and print its result")
    _add_connection_options(enqueue)


def _add_history(history: argparse.ArgumentParser) -> None:
    _add_task_filter(history, "list only jobs of this task")
    _add_exact_filter(history, "list only jobs")
    help_text = "list only jobs with this outcome, such as succeeded, failed or cancelled; can be repeated"
    history.add_argument("--status", action="append", help=help_text)
    history.add_argument("--text", default="", help="list only jobs whose id, task, arguments or error contain this")
    history.add_argument("--parent", metavar="ID", help="list only the jobs that this workflow or job has enqueued")
    _add_time_range(history, None, "")


def _add_task_filter(command: argparse.ArgumentParser, help_text: str) -> None:
    task = command.add_mutually_exclusive_group()
    task.add_argument("task_filter", nargs="?", metavar="TASK", help=help_text)
    task.add_argument("--name", metavar="TASK", help="another way to give TASK")


def _add_exact_filter(command: argparse.ArgumentParser, subject: str) -> None:
    """Add the options that `filter_of` reads."""
    command.add_argument("--queue", type=_parse_text, metavar="NAME", help=f"{subject} in this named queue")
    _add_tags(command, f"{subject} with this tag")
    _add_params(command, f"{subject} with exactly this argument")


def _add_time_range(command: argparse.ArgumentParser, since: timedelta | None, default_help: str) -> None:
    help_text = "how long ago, such as 10m or 1d, or a time such as 2030-01-31T12:00"
    parse_past = partial(_parse_duration_or_time, side="past")
    command.add_argument(
        "--since", type=parse_past, default=since, metavar="WHEN", help=f"start: {help_text}{default_help}"
    )
    command.add_argument(
        "--until", type=_parse_duration_or_time, metavar="WHEN", help=f"end: {help_text}; default: now"
    )


def _add_plan(plan: argparse.ArgumentParser) -> None:
    plan.add_argument(
        "name", metavar="NAME", help="name of the schedule; an existing schedule with this name is updated"
    )
    plan.add_argument("task", nargs="?", metavar="TASK", help="task to enqueue on this schedule")
    _add_params(plan, "an argument that every job of the schedule receives")
    _add_tags(plan, "a tag of the schedule, which its jobs inherit")
    when = plan.add_mutually_exclusive_group()
    when.add_argument("--cron", metavar="FIELDS", help='cron expression, such as "0 9 * * mon-fri"')
    when.add_argument(
        "--every",
        dest="every_s",
        type=_parse_duration,
        metavar="DURATION",
        help="time between two jobs, such as 90s, 10m, 1h or 2d",
    )
    plan.add_argument("--tz", metavar="ZONE", help="time zone of --cron, such as Europe/Berlin; default: UTC")
    help_text = "end the schedule after this long, such as 2w, or at a time such as 2030-01-31T12:00"
    plan.add_argument("--until", type=partial(_parse_duration_or_time, side="future"), metavar="WHEN", help=help_text)
    plan.add_argument("--times", type=_parse_count, metavar="COUNT", help="end the schedule after this many jobs")
    actions = plan.add_mutually_exclusive_group()
    for action, help_text in (
        ("pause", "pause the schedule"),
        ("resume", "resume the paused schedule; the next job runs at the next scheduled time"),
        ("run-now", "enqueue one extra job of the schedule now"),
        ("remove", "remove the schedule"),
    ):
        actions.add_argument(
            f"--{action}", dest="act", action="store_const", const=action.replace("-", "_"), help=help_text
        )
    _add_connection_options(plan)


def _add_time_and_priority(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--priority", type=int, metavar="N", help="priority from -100 to 100; jobs with a higher priority run first"
    )
    when = command.add_mutually_exclusive_group()
    when.add_argument("--in", dest="run_in", type=_parse_delay, metavar="DURATION", help="delay, such as 90s or 2d")
    when.add_argument(
        "--at",
        dest="run_at",
        type=partial(_parse_time, side="future"),
        metavar="TIME",
        help="delay the job until this time, such as 2030-01-31T12:00:00",
    )


def _add_tags(command: argparse.ArgumentParser, help_text: str) -> None:
    command.add_argument(
        "--tag",
        dest="tags",
        action="append",
        default=[],
        type=_parse_tag,
        metavar="NAME=VALUE",
        help=f"{help_text}; repeatable",
    )


def _parse_tag(text: str) -> tuple[str, str]:
    name, _, value = text.partition("=")
    if problem := check_tags(((name, value),)) if "=" in text else "expected NAME=VALUE, such as tenant=acme":
        raise argparse.ArgumentTypeError(problem)
    return name, value


def _add_params(command: argparse.ArgumentParser, help_text: str) -> None:
    command.add_argument(
        "-p",
        "--param",
        dest="params",
        action="append",
        default=[],
        type=_parse_param,
        metavar="KEY=VALUE",
        help=help_text,
    )


def _add_generate(generate: argparse.ArgumentParser) -> None:
    generate.add_argument("name", metavar="NAME", help="name of the task, such as say_hello; converted to snake case")
    generate.add_argument(
        "--scope",
        choices=("any", "all"),
        default="any",
        help="`any` runs each job on one member, and `all` runs it on every member",
    )
    generate.add_argument(
        "--frequency",
        type=_parse_frequency,
        default=0,
        metavar="DURATION",
        help="run the task periodically at this interval, such as 10m",
    )
    generate.add_argument("--dir", type=Path, default=Path("tasks"), metavar="DIR", help="tasks folder; default: tasks")


# --- option values ----------------------------------------------------------------------------------------------------

Side = Literal["past", "future"] | None
"""Where a time without a date must lie. On the other side of now, the user probably means another day."""


def _parse_count(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def _parse_text(text: str) -> str:
    if not text.strip():  # An unset shell variable must not select every job.
        raise argparse.ArgumentTypeError("the text is empty")
    return text


def _parse_address(text: str) -> tuple[str, int]:
    """Parse `[HOST:]PORT`. An IPv6 host must be in brackets."""
    host, _, port = text.rpartition(":")
    is_bare = ":" in host and not (host.startswith("[") and host.endswith("]"))
    if is_bare or not port.isdecimal() or len(port) > 5 or int(port) > PORT_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} is not a port or address such as 8080 or 0.0.0.0:8080")
    return host.strip("[]") or "127.0.0.1", int(port)


def _parse_problem_kind(text: str) -> str:
    if text not in KINDS:
        raise argparse.ArgumentTypeError(f"{text!r} is not a kind of problem; choose from {', '.join(KINDS)}")
    return text


def _parse_refresh_interval(text: str) -> float:
    interval_s = parse_duration(number_or_text(text)) or 0
    if not REFRESH_MIN_S <= interval_s <= REFRESH_MAX_S:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of seconds from {REFRESH_MIN_S} to {REFRESH_MAX_S}")
    return interval_s


def _parse_duration(text: str, *, is_checked: bool = True) -> float:
    """Return a duration in seconds. With `is_checked`, it must be positive and at most ten years."""
    duration_s = parse_duration(number_or_text(text))
    if duration_s is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration such as 90s, 10m, 1h or 2d")
    if is_checked and not 0 < duration_s * 1000 <= DURATION_MAX_MS:
        raise argparse.ArgumentTypeError(f"{text!r} is out of range: use a duration above 0 and up to ten years")
    return duration_s


def _parse_delay(text: str) -> float:
    return _parse_duration(text, is_checked=False)  # The enqueue call checks the range.


def _parse_param(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not key or not equals:
        raise argparse.ArgumentTypeError(f"{text!r} is not KEY=VALUE")
    return key, value


def _parse_json_params(text: str) -> dict[str, Any]:
    try:
        params = json.loads(text, parse_constant=_reject_constant)
    except (ValueError, RecursionError) as error:
        raise argparse.ArgumentTypeError(f"the arguments are not valid JSON: {error}") from None
    if not isinstance(params, dict):
        raise argparse.ArgumentTypeError('the arguments must be a JSON object such as {"to": "ann@example.com"}')
    return cast("dict[str, Any]", params)


def _reject_constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is not allowed in JSON")


def _parse_time(text: str, *, side: Side = None, problem: str = "not an ISO time") -> datetime:
    at = parse_time(text)
    if at is None:
        raise argparse.ArgumentTypeError(f"{text!r} is {problem} such as 2030-01-31T12:00, 14:30 or 14:30 UTC")
    if side and lacks_date(text) and (side == "past") != (at <= datetime.now(UTC)):
        raise argparse.ArgumentTypeError(f"today, {text!r} is not in the {side}: add the date")
    return at


def _parse_duration_or_time(text: str, *, side: Side = None) -> timedelta | datetime:
    if re.fullmatch(r"(19|20)\d\d(0[1-9]|1[0-2])[0-3]\d", text.strip()):  # As seconds, this is about 230 days.
        print_notice(f"{text} is read as a date: for seconds, write {text}s")
    elif isinstance(number_or_text(text), str):
        if parse_duration(text) is not None:
            return timedelta(seconds=_parse_duration(text))
    else:
        with suppress(argparse.ArgumentTypeError):
            duration = timedelta(seconds=_parse_duration(text))
            # It could be a year, or a time such as 14.30.
            print_notice(f"{text} is read as seconds: write {text}s, or a time such as 2030-01-31T12:00")
            return duration
    return _parse_time(text, side=side, problem="neither a duration such as 10m nor a time")


def _parse_frequency(text: str) -> int:
    if text != "0" and not text[-1:].isalpha():
        raise argparse.ArgumentTypeError(f"{text!r} has no unit: write a duration such as 10m")
    return round(_parse_duration(text) * 1000) if text != "0" else 0
