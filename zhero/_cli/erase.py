"""The command `zhero erase`."""

import argparse

from zhero._api.client.client import Client
from zhero._system.errors import ConfigError

from .output import pluralize, report_if_failed
from .waiting_jobs import confirm


async def erase(client: Client, args: argparse.Namespace) -> bool:
    tags = dict(args.tags) or None
    if (args.id is None) == (tags is None):
        raise ConfigError("nothing was erased: give either an ID, or at least one --tag")
    shown = " ".join(f"{name}={value}" for name, value in args.tags)
    what = f"all jobs and schedules with {shown}" if tags else f"job {args.id} and its children"
    if not (args.yes or await confirm("erase", f"{what}, for good", "nothing was erased")):
        return report_if_failed(False, "nothing was erased")
    report = await client.erase(args.id, tags=tags)
    print(f"erased; {pluralize(report.cancelled, 'unfinished or failed job')} removed")
    problem = f"not yet erased on {', '.join(report.silent)}: each of these nodes does that as soon as it can"
    return report_if_failed(not report.silent, problem)
