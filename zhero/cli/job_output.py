"""The command `zhero job ID --follow`."""

import sys
from contextlib import aclosing

from ..channel import channel_of
from ..client import Client
from ..diagnostics.logger import printable
from ..streams.part import Part
from ..streams.reader import batches_of
from ..streams.texts import to_json, to_text
from .output import print_notice


async def follow_output(client: Client, job_id: str, *, as_json: bool) -> None:
    """Print a job's output as it arrives, and raise the error with which its stream ends."""
    is_line_open = False
    try:
        async with aclosing(batches_of(channel_of(client), job_id, "")) as batches:
            async for parts in batches:
                for part in parts:
                    is_line_open = _print_json(part) if as_json else _print_text(part, is_line_open)
                sys.stdout.flush()
    finally:
        if is_line_open:
            print(flush=True)


def _print_json(part: Part) -> bool:
    print(to_json({"cursor": part.cursor, "value": part.value, "reset": part.reset}))
    return False


def _print_text(part: Part, is_line_open: bool) -> bool:
    """Print a part, and return whether the last line of the output lacks its line break."""
    if part.reset:
        print(end="\n" * is_line_open, flush=True)
        print_notice("the output so far was withdrawn, and starts again")
        return False
    text = to_text(part.value)
    print("\n".join(map(printable, text.split("\n"))), end="")
    return not text.endswith("\n") if text else is_line_open
