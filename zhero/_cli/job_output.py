"""The command `zhero job ID --follow`."""

import sys
from contextlib import aclosing

from zhero._api.client.client import Client
from zhero._api.streams.part import Part
from zhero._api.streams.reader import batches_of
from zhero._api.streams.texts import to_json, to_text
from zhero._runtime.channel import channel_of
from zhero._system.diagnostics.logger import printable

from .output import print_notice


async def follow_output(client: Client, job_id: str, *, as_json: bool) -> None:
    """Print a job's output as it arrives, and raise the error with which its stream ends."""
    printer = _TextPrinter()
    try:
        async with aclosing(batches_of(channel_of(client), job_id, "")) as batches:
            async for parts in batches:
                for part in parts:
                    (_print_json if as_json else printer.print_part)(part)
                sys.stdout.flush()
    finally:
        printer.end_line()


def _print_json(part: Part) -> None:
    print(to_json({"cursor": part.cursor, "value": part.value, "reset": part.reset}))


class _TextPrinter:
    """Prints parts as one text, in which CRLF is a line break even if it is split between two parts."""

    def __init__(self) -> None:
        self._is_line_open = False
        self._held = ""  # a carriage return at the end of the last part

    def print_part(self, part: Part) -> None:
        if part.reset:
            self.end_line()
            print_notice("the output so far was withdrawn, and starts again")
        elif text := (self._held + to_text(part.value)).replace("\r\n", "\n"):
            self._held, self._is_line_open = "\r" if text.endswith("\r") else "", not text.endswith("\n")
            print("\n".join(map(printable, text.removesuffix("\r").split("\n"))), end="")

    def end_line(self) -> None:
        if self._is_line_open:
            print(printable(self._held), flush=True)
        self._held, self._is_line_open = "", False
