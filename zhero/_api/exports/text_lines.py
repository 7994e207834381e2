"""Reading the lines of a file that an editor, a Windows shell or gzip may have saved in another form."""

import gzip
import io
import json
import zlib
from collections.abc import Generator
from typing import IO, Any

from zhero._model.schema.limits import MIB, PAYLOAD_MAX_BYTES

LINE_MAX_BYTES = 3 * PAYLOAD_MAX_BYTES
"""The longest line of an export. A workflow step can have arguments and a result of the maximum size, in Base64."""
_GZIP_MARK = b"\x1f\x8b"


def text_lines(stream: IO[bytes]) -> Generator[bytes]:
    """Yield each line in UTF-8, without a byte order mark and with a line feed as its ending. Close the stream.

    Raises:
        ValueError: The file is not text or is damaged, or the next line is too long for an export.
        OSError: The file cannot be read.
    """
    try:
        with (
            _peekable(stream) as raw,
            _peekable(gzip.open(raw)) if raw.peek().startswith(_GZIP_MARK) else raw as data,
            # Invalid bytes are kept, so that the error names their line.
            io.TextIOWrapper(data, json.detect_encoding(data.peek()), "surrogateescape") as text,
        ):
            max_bytes = MIB  # The header is short, so a wrong file is refused without reading much of it.
            while line := _read_line(text, max_bytes):
                yield line
                max_bytes = max_bytes if line.isspace() else LINE_MAX_BYTES
    except EOFError, zlib.error, gzip.BadGzipFile:
        raise ValueError("the gzip file is truncated or damaged") from None
    except UnicodeError:
        raise ValueError("the file is not text, or ends within a character") from None


def _peekable(stream: Any) -> io.BufferedReader[Any]:
    # The second buffer is filled completely, whereas `peek` on a pipe returns only the bytes that have arrived.
    return io.BufferedReader(stream)


def _read_line(text: IO[str], max_bytes: int) -> bytes:
    line = io.BytesIO()
    while part := text.readline(MIB):
        if "\0" in part:  # After a crash, a file can end with any number of zeros.
            raise ValueError(
                "the file has binary data, so it is damaged or not a zhero export: unpack an archive first, and read a "
                "journal with `zhero export FILE --data-dir DIR`"
            )
        line.write(part.encode(errors="surrogateescape"))
        if line.tell() > max_bytes:
            raise ValueError("the line is too long for a zhero export")
        if part.endswith("\n"):
            break
    return line.getvalue()
