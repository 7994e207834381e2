"""Decode the text files that users write: settings, secrets and keys.

Windows editors and shells add a byte order mark, and some write UTF-16. A file with such a mark is decoded accordingly,
and any other file as UTF-8.
"""

from __future__ import annotations

import codecs

BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark is a prefix of this one
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
"""Each byte order mark with the name of its Python codec."""


def decode_text(data: bytes) -> str:
    """Decode a file's contents and normalize its line endings.

    Raises:
        ValueError: The file has another encoding, such as Windows-1252. The message does not quote the file's contents,
            which may be secret.
    """
    encoding = next((name for mark, name in BYTE_ORDER_MARKS if data.startswith(mark)), "utf-8")
    try:
        return data.decode(encoding).replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8: save the file as UTF-8") from None
