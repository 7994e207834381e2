"""The commands `zhero export` and `zhero import`, and the option `--data-dir` of the commands that read journals."""

import argparse
import asyncio
import sys
import time
from pathlib import Path

from zhero._api.client.client import Client
from zhero._api.exports.contents import Contents, Progress, no_progress
from zhero._api.exports.file_format import export_lines, read_export, write_export
from zhero._api.exports.from_cluster import contents_of_cluster
from zhero._api.exports.from_journals import StoppedCluster, list_jobs, read_stopped_cluster
from zhero._api.exports.restore import restore
from zhero._model.codec.values import encode
from zhero._model.views.exports import ExportSummary, ImportSummary
from zhero._runtime.channel import channel_of
from zhero._system.errors import ConfigError

from .filters import filter_of
from .job_lists import list_limit, newest_in_period, show_failed, show_jobs
from .output import pluralize, print_notice
from .parser import connection_settings

STANDARD_STREAM = "-"
PROGRESS_INTERVAL_S = 1.0


class _ProgressLines:
    """Prints the progress on stderr: when a stage begins, and then once per `PROGRESS_INTERVAL_S`."""

    def __init__(self) -> None:
        self._stage = ""
        self._next_at_s = 0.0

    def __call__(self, stage: str, done: int, total: int) -> None:
        if stage != self._stage or time.monotonic() >= self._next_at_s:
            self._stage, self._next_at_s = stage, time.monotonic() + PROGRESS_INTERVAL_S
            amount = f": {min(100, 100 * done // total)} %" if total else f": {done}" if done else ""
            print_notice(stage + amount)


def run_export_command(args: argparse.Namespace) -> bool:
    """Run `zhero export`, `zhero import`, or a listing with `--data-dir`."""
    if args.command == "export":
        _export(args)
    elif args.command == "import":
        _import(args)
    else:
        for name in ("stage", "queue", "group", "attempts", "error"):
            if getattr(args, name, None):
                raise ConfigError(f"--{name} needs a running cluster: remove it, or remove --data-dir")
        given = filter_of(args, args.name)
        selector = given.without_params()._replace(where=encode(dict(args.params), "params"))
        cluster = _read_journals(args, _ProgressLines() if sys.stderr.isatty() else no_progress)
        if args.command == "failed":
            show_failed(newest_in_period(list_jobs(cluster, selector, args.text, None, dead=True), args), args)
        else:
            show_jobs(list_jobs(cluster, selector, args.text, list_limit(args), dead=False), args)
        for warning in cluster.warnings:
            print_notice(warning)
    return True


def _read_journals(args: argparse.Namespace, progress: Progress) -> StoppedCluster:
    if not args.data_dir:
        raise ConfigError("--salvage applies only to journals: add --data-dir")
    for name, value in connection_settings(args).items():
        if value is not None:
            raise ConfigError(f"--data-dir reads journals and connects to no node: remove --{name.replace('_', '-')}")
    return read_stopped_cluster(args.data_dir, args.cluster, progress, salvage=args.salvage)


def _export(args: argparse.Namespace) -> None:
    async def download() -> Contents:
        async with Client(args.cluster, **connection_settings(args)) as client:
            return await contents_of_cluster(channel_of(client).ask, progress, salvage=args.salvage)

    progress = _ProgressLines()
    if args.file == STANDARD_STREAM and sys.stdout.isatty():
        raise ConfigError("an export contains sensitive values, so it is not printed on a terminal: name a file")
    contents = _read_journals(args, progress).contents() if args.data_dir else asyncio.run(download())
    if args.file == STANDARD_STREAM:
        try:
            sys.stdout.buffer.writelines(export_lines(contents, progress))
            sys.stdout.buffer.flush()
        except BrokenPipeError:  # Other commands end quietly, but a partial export must not look like a success.
            raise OSError("the pipe was closed before the export was complete") from None
    else:
        write_export(Path(args.file), contents, progress)
    summary = contents.summary()
    print(f"exported {_describe(summary)}", file=sys.stderr if args.file == STANDARD_STREAM else sys.stdout)
    for warning in summary.warnings:
        print_notice(warning)


def _import(args: argparse.Namespace) -> None:
    async def upload() -> ImportSummary:
        async with Client(args.cluster, **connection_settings(args)) as client:
            return await restore(channel_of(client).ask, contents, progress, paused=args.paused)

    progress = _ProgressLines()
    contents = read_export(sys.stdin.buffer if args.file == STANDARD_STREAM else Path(args.file), progress)
    summary = asyncio.run(upload())
    if summary.is_repeated:
        print(f"the cluster has already imported this export: nothing was added{' or paused' if args.paused else ''}")
        return
    print(f"imported {_describe(summary.added)}")
    if known_count := summary.skipped - summary.merged:
        print(f"skipped {pluralize(known_count, 'job')} that the cluster already has or has finished")
    if summary.merged:
        print(f"merged {pluralize(summary.merged, 'unique job')} into duplicates in the cluster")
    if summary.replaced:
        print(f"replaced {pluralize(summary.replaced, 'unique job')} in the cluster with later calls from the export")
    if summary.paused:
        print(f"paused {', '.join(summary.paused)}: start each with `zhero resume NAME`")
    if summary.added.held:
        held = pluralize(summary.added.held, "job")
        print_notice(f"{held} may have run already: decide with `zhero retry --held` or `zhero discard --held`")
    for warning in summary.added.warnings:
        print_notice(warning)


def _describe(summary: ExportSummary) -> str:
    jobs, failed = pluralize(summary.jobs, "job"), pluralize(summary.dead_letters, "failed job")
    parts = [jobs, failed, pluralize(summary.schedules, "schedule"), pluralize(summary.pauses, "pause")]
    parts += [pluralize(summary.overrides, "limit override")] if summary.overrides else []
    return f"{', '.join(parts[:-1])} and {parts[-1]}"
