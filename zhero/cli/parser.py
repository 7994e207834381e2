"""What can be typed: commands, their options, their help with an example each.

What is wrong with a command line is one line on stderr and exit code 2, as every other wrong use is. Settings are
taken as they are typed and checked where those of the environment and of files are, so that the message is the same.
"""

from __future__ import annotations

import argparse
import difflib
import json
import re
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import Any, NoReturn, cast

from ..cluster.directory import PORT_MAX
from ..core.limits import FREQUENCY_MIN_MS, SPAN_MAX_MS
from ..settings.fields import number_of
from ..views.log import printable
from ..views.redaction import without_keys

LIMIT_COUNT = 50
"""Jobs that a list shows to people who do not say how many."""
PAUSE_MIN_S, PAUSE_MAX_S = 0.1, 3600
"""Between two looks at the cluster: each is a question to all members."""


class Parser(argparse.ArgumentParser):
    """An `ArgumentParser` whose errors are one line, and name what was probably meant."""

    def error(self, message: str) -> NoReturn:
        self.exit(2, f"zhero: {printable(without_keys(self._said(message)))} (see {self.prog} --help)\n")

    def _said(self, message: str) -> str:
        """With the nearest command, or option of any command, to what is not known."""
        known = list(commands_of(self))
        typed = re.match(r"argument COMMAND: invalid choice: '([^']*)'", message)
        if typed is not None:
            message = f"there is no command {typed[1]!r}"
        elif typed := re.match(r"unrecognized arguments:.* (--[a-z-]+)", message):
            known = [option for one in commands_of(self).values() for option in options_of(one)]
        near = difflib.get_close_matches(typed[1], known, 1) if typed else []
        return f"{message}; did you mean {near[0]}?" if near else message


def commands_of(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """The commands that a parser knows, by name."""
    for action in parser._actions:  # pyright: ignore[reportPrivateUsage]  # there is no other way to ask
        if isinstance(action, argparse._SubParsersAction):  # pyright: ignore[reportPrivateUsage]
            return dict(cast("Mapping[str, argparse.ArgumentParser]", vars(action)["choices"]))
    return {}


def options_of(parser: argparse.ArgumentParser) -> list[str]:
    """The long options of a command."""
    actions = parser._actions  # pyright: ignore[reportPrivateUsage]
    return [option for action in actions for option in action.option_strings if option.startswith("--")]


_PLAN_EXAMPLE = 'zhero plan sync-acme sync -p customer=7 --cron "0 * * * *"'


def build(version: str) -> Parser:
    """The parser of the whole command line. Parsed, `command` is the name of what to do."""
    parser = Parser(
        prog="zhero",
        description="Background tasks with no broker: your processes are the cluster.",
        allow_abbrev=False,
    )
    parser.add_argument("--version", action="version", version=f"zhero {version}")
    commands = parser.add_subparsers(dest="command", metavar="COMMAND")

    def add(name: str, what: str, example: str) -> argparse.ArgumentParser:
        return commands.add_parser(
            name,
            help=what,
            description=f"{what[0].upper()}{what[1:]}.",
            epilog=f"example:\n  {example}",
            formatter_class=argparse.RawDescriptionHelpFormatter,
            allow_abbrev=False,
        )

    _add_run(add("run", "run a node until SIGTERM or Ctrl-C, then drain it", "zhero run --tasks tasks --workers 16"))
    _add_enqueue(add("enqueue", "hand a job to the cluster", "zhero enqueue sendEmail -p to=ann@example.com --wait"))

    status = add("status", "say how the cluster is: members, jobs, what is wrong", "zhero status --long")
    status.add_argument("--long", action="store_true", help="show each member, queue and schedule")
    jobs = add("jobs", "list jobs that are not done yet, what is due next first", "zhero jobs --name sendEmail")
    failed = add("failed", "list dead letters: jobs that failed for good, the newest first", "zhero failed --json")
    one = add("job", "show one job: where it is, its params, what went wrong", "zhero job order-17")
    one.add_argument("id", metavar="ID", help="of the job, as the lists show it")
    one.add_argument(
        "--stack", action="store_true", help="where its code is now, if it runs: for one that does not end"
    )
    members = add("members", "list the members of the cluster", "zhero members")
    schedules = add("schedules", "say when each periodic task runs, and when next", "zhero schedules")
    stats = add("stats", "show what has been done since the start", "zhero stats")
    for reading in (jobs, failed):
        reading.add_argument("--name", metavar="TASK", help="only jobs of this task")
        reading.add_argument("--text", default="", help="only jobs with this text in their params, or their error")
        what = f"so many at most; default: {LIMIT_COUNT}, with --json all"
        reading.add_argument("--limit", type=_count, metavar="COUNT", help=what)
    for reading in (status, schedules, jobs, failed, one, members, stats):
        reading.add_argument("--json", action="store_true", help="as one JSON document")
        _add_place(reading)

    watching = add("top", "watch the cluster at work, until Ctrl-C", "zhero top --every 5")
    watching.add_argument("--every", type=_pause, default=1.0, metavar="SECONDS", help="between two looks; default 1")
    watching.add_argument("--json", action="store_true", help="each look as one JSON document on a line")
    _add_place(watching)

    an_id = "0123456789abcdef0123456789abcdef"
    for name, what in (
        ("cancel", "cancel a job: it will not run, or not to its end"),
        ("retry", "run a dead letter again"),
        ("discard", "forget a dead letter"),
    ):
        command = add(name, what, f"zhero {name} {an_id}")
        which = command.add_mutually_exclusive_group(required=True) if name != "cancel" else command
        count = "?" if name != "cancel" else None
        which.add_argument("id", nargs=count, metavar="ID", help="of the job, as the lists show it")
        if name != "cancel":
            which.add_argument("--all", metavar="TASK", help="all dead letters of this task")
        _add_place(command)
    for name, what in (
        ("stop-task", "stop the schedule of a periodic task, also while it runs"),
        ("start-task", "start the schedule of a periodic task again"),
    ):
        command = add(name, what, f"zhero {name} sayHello")
        command.add_argument("name", metavar="NAME", help="of the task")
        _add_place(command)

    _add_plan(add("plan", "enqueue a job again and again, by a schedule with a name", _PLAN_EXAMPLE))
    what = "start no more jobs of a task: they are accepted, and wait"
    pause = add("pause", what, "zhero pause sendEmail -p customer=7 --for 1h")
    pause.add_argument(
        "--for", dest="for_s", type=_span, metavar="SPAN", help="as 90s, 10m, 1h or 2d; default: until resumed"
    )
    resume = add("resume", "start the jobs of a paused task again", "zhero resume sendEmail -p customer=7")
    for command in (pause, resume):
        command.add_argument("name", metavar="NAME", help="of the task")
        _add_params(command, "only jobs with this param; as it was enqueued")
        _add_place(command)

    _add_generate(add("generate", "write the file of a new task, and its test", "zhero generate sayHello"))
    keygen = add("keygen", "make a secret for a cluster, the same for all nodes", "zhero keygen zhero.secret")
    place = keygen.add_mutually_exclusive_group()
    what = "write it there, for you alone to read; default: print it"
    place.add_argument("file", nargs="?", type=Path, metavar="FILE", help=what)
    what = "make a key of one node's own instead, in this file, and print its public key"
    place.add_argument("--node", type=Path, metavar="FILE", help=what)
    config = add("config", "show each setting, its value and where it was set", "zhero config")
    form = config.add_mutually_exclusive_group()
    form.add_argument("--json", action="store_true", help="as one JSON document")
    what = "the JSON schema of [tool.zhero] and zhero.toml, for editors"
    form.add_argument("--schema", action="store_true", help=what)
    completion = add("completion", "print what makes a shell complete commands and options", "zhero completion bash")
    completion.add_argument("shell", choices=("bash", "zsh", "fish"), help="which one")
    ui = add("ui", "show the cluster in a browser, until Ctrl-C", "zhero ui")
    _add_web(ui, "--port", "serve it there; default: a free port")
    ui.add_argument("--no-browser", action="store_true", help="only say where it is")
    ui.add_argument("--print-token", action="store_true", help="print the token of a mounted dashboard and exit")
    ui.add_argument("--read-only", action="store_true", help="nothing can be changed by the page")
    _add_place(ui)
    doctor = add("doctor", "say what is wrong here and with the cluster, and what to do about it", "zhero doctor")
    doctor.add_argument(
        "--fix", action="store_true", help="remove what killed nodes have left in the runtime directory"
    )
    doctor.add_argument("--json", action="store_true", help="as one JSON document")
    _add_place(doctor)
    return parser


def _add_place(command: argparse.ArgumentParser) -> None:
    """Where the cluster is that a client command talks to."""
    _add_cluster(command)
    _add_protection(command, "speak without encryption, to nodes that run so")
    command.add_argument(
        "--join",
        action="append",
        metavar="ENDPOINT",
        help="a node to talk to, as tcp://127.0.0.1:7040; default: one of yours on this host",
    )


def _add_cluster(command: argparse.ArgumentParser) -> None:
    command.add_argument("--cluster", metavar="NAME", help="of the cluster; default: that of this project")


def _add_protection(command: argparse.ArgumentParser, insecure: str) -> None:
    """A secret itself is never typed: others see what is, in the list of processes."""
    command.add_argument("--secret-file", metavar="FILE", help="holds the cluster's secret; or set ZHERO_SECRET")
    command.add_argument("--key-file", metavar="FILE", help="holds a key of this node's or client's own; with --allow")
    command.add_argument(
        "--allow", action="append", metavar="KEY", help="a public key that may take part, or a file with one a line"
    )
    command.add_argument("--insecure", action="store_true", default=None, help=insecure)


def _add_web(command: argparse.ArgumentParser, option: str, what: str) -> None:
    command.add_argument(option, type=_address, metavar="[HOST:]PORT", help=f"{what}; default of HOST: 127.0.0.1")


def _add_run(run: argparse.ArgumentParser) -> None:
    run.add_argument(
        "node", nargs="?", metavar="MODULE:NODE", help="a node of your application, or a function that makes it"
    )
    run.add_argument("--tasks", action="append", metavar="DIR", help="load tasks from here; default: tasks")
    run.add_argument("--name", help="of the node, for people; default: host and process id")
    run.add_argument("--bind", metavar="ENDPOINT", help="listen here; default: a free port of 127.0.0.1")
    run.add_argument(
        "--join",
        action="append",
        metavar="ENDPOINT",
        help="a node of the cluster, as tcp://10.0.0.7:7040; again for more; default: yours on this host",
    )
    run.add_argument("--advertise", metavar="ENDPOINT", help="where others reach it, if that is not where it listens")
    run.add_argument("--profile", metavar="NAME", help="how fast members notice things: fast, lan (the default) or wan")
    run.add_argument("--workers", type=number_of, metavar="COUNT", help="jobs run at once; 0: none, others run them")
    keeping = run.add_mutually_exclusive_group()
    keeping.add_argument(
        "--data-dir", metavar="DIR", help="keep the journal there; default: the first free of .zhero/CLUSTER/0, 1, ..."
    )
    keeping.add_argument("--no-data", action="store_true", help="keep no journal: jobs live in memory only")
    run.add_argument(
        "--durability", metavar="LEVEL", help="what an accepted job survives: memory, process (the default) or power"
    )
    run.add_argument(
        "--drain-timeout", type=number_of, metavar="SECONDS", help="how long running jobs may go on when it stops"
    )
    _add_protection(run, "no secret and no encryption, on any bind: in a network that you trust wholly")
    _add_web(run, "--web", "serve the dashboard, /metrics, /live and /ready there")
    what = "file with a password for the dashboard; default: it needs a token"
    run.add_argument("--web-password-file", type=Path, metavar="FILE", help=what)
    run.add_argument("--reload", action="store_true", help="load task files again when they change")
    run.add_argument("--verbose", action="store_true", help="log what is only of use when looking for a fault")
    _add_cluster(run)


def _add_enqueue(enqueue: argparse.ArgumentParser) -> None:
    enqueue.add_argument("name", metavar="NAME", help="of the task")
    _add_params(enqueue, "a param; the value becomes what the task is annotated with")
    enqueue.add_argument("--json", type=_params, default={}, metavar="PARAMS", help="all params, as a JSON object")
    enqueue.add_argument("--priority", type=int, metavar="N", help="-100 to 100; higher runs first")
    when = enqueue.add_mutually_exclusive_group()
    when.add_argument("--in", dest="run_in", type=float, metavar="SECONDS", help="not before so much time has passed")
    when.add_argument("--at", dest="run_at", type=_instant, metavar="TIME", help="not before, as 2030-01-31T12:00:00")
    enqueue.add_argument("--wait", action="store_true", help="wait for the end, and print the result")
    _add_place(enqueue)


def _add_plan(plan: argparse.ArgumentParser) -> None:
    plan.add_argument("name", metavar="NAME", help="of the schedule: what has it is changed")
    plan.add_argument("task", nargs="?", metavar="TASK", help="whose jobs are enqueued")
    _add_params(plan, "a param of each job")
    when = plan.add_mutually_exclusive_group()
    when.add_argument("--cron", metavar="FIELDS", help='as "0 9 * * mon-fri"')
    when.add_argument("--every", dest="every_s", type=_span, metavar="SPAN", help="as 90s, 10m, 1h or 2d")
    plan.add_argument("--tz", default="UTC", metavar="ZONE", help="of --cron, as Europe/Berlin; default: UTC")
    plan.add_argument("--until", type=_instant, metavar="TIME", help="it ends then, as 2030-01-31T12:00:00")
    plan.add_argument("--times", type=_count, metavar="COUNT", help="it ends after so many jobs")
    acts = plan.add_mutually_exclusive_group()
    for act, what in (
        ("pause", "enqueue nothing until it is resumed"),
        ("resume", "go on with what comes next"),
        ("run-now", "enqueue a job now, besides"),
        ("remove", "end it"),
    ):
        acts.add_argument(f"--{act}", dest="act", action="store_const", const=act.replace("-", "_"), help=what)
    _add_place(plan)


def _add_params(command: argparse.ArgumentParser, what: str) -> None:
    command.add_argument(
        "-p", "--param", dest="params", action="append", default=[], type=_param, metavar="KEY=VALUE", help=what
    )


def _add_generate(generate: argparse.ArgumentParser) -> None:
    generate.add_argument("name", metavar="NAME", help="of the task, such as sayHello")
    generate.add_argument("--scope", choices=("any", "all"), default="any", help="one member runs it, or all do")
    generate.add_argument(
        "--frequency", type=_frequency, default=0, metavar="MS", help="run it again and again; 0: never by itself"
    )
    generate.add_argument("--dir", type=Path, default=Path("tasks"), metavar="DIR", help="default: tasks")


# --- values -------------------------------------------------------------------------------------------------------


def _count(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is no whole number of 1 or more")
    return int(text)


def _address(text: str) -> tuple[str, int]:
    """Host and port; an address of IPv6 stands in brackets."""
    host, _, port = text.rpartition(":")
    is_bare = ":" in host and not (host.startswith("[") and host.endswith("]"))
    if is_bare or not port.isdecimal() or len(port) > 5 or int(port) > PORT_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} is no port, as 8080, or 0.0.0.0:8080")
    return host.strip("[]") or "127.0.0.1", int(port)


def _pause(text: str) -> float:
    try:
        pause_s = float(text)
    except ValueError:
        pause_s = 0
    if not PAUSE_MIN_S <= pause_s <= PAUSE_MAX_S:
        raise argparse.ArgumentTypeError(f"{text!r} is no number of seconds from {PAUSE_MIN_S} to {PAUSE_MAX_S}")
    return pause_s


def _span(text: str) -> float:
    """Seconds."""
    found = re.fullmatch(r"(\d+(?:\.\d+)?)([smhd]?)", text)
    span_s = float(found[1]) * {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}[found[2]] if found else 0.0
    if not 0 < span_s * 1000 <= SPAN_MAX_MS:
        raise argparse.ArgumentTypeError(f"{text!r} is no span of time such as 90s, 10m, 1h or 2d")
    return span_s


def _param(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not key or not equals:
        raise argparse.ArgumentTypeError(f"{text!r} is not KEY=VALUE")
    return key, value


def _params(text: str) -> dict[str, Any]:
    try:
        params = _json(text)
    except (ValueError, RecursionError) as error:
        raise argparse.ArgumentTypeError(f"params are no JSON: {error}") from None
    if not isinstance(params, dict):
        raise argparse.ArgumentTypeError('params are not a JSON object such as {"to": "ann@example.com"}')
    return cast("dict[str, Any]", params)


def _json(text: str) -> object:
    return json.loads(text, parse_constant=_no_constant)


def _no_constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is no JSON")


def _instant(text: str) -> datetime:
    """An ISO time; without an offset it is local."""
    try:
        return datetime.fromisoformat(text).astimezone()
    except (ValueError, OverflowError):
        raise argparse.ArgumentTypeError(f"{text!r} is no ISO time such as 2030-01-31T12:00:00") from None


def _frequency(text: str) -> int:
    try:
        frequency_ms = int(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is no whole number of milliseconds") from None
    if frequency_ms and frequency_ms < FREQUENCY_MIN_MS:
        raise argparse.ArgumentTypeError(
            f"{frequency_ms} is too little: frequency is in milliseconds, 0 or at least {FREQUENCY_MIN_MS}"
        )
    return frequency_ms
