"""Turn the code blocks of a page of the manual into files."""

from __future__ import annotations

import re
from pathlib import Path

BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
FILE = re.compile(r"# ([\w./]+)( \(continued\))?\n")


def write_files(markdown: str, folder: Path) -> None:
    """Write each block that starts with `# name` to that file, and append those with `# name (continued)`."""
    for language, text in BLOCK.findall(markdown):
        named = FILE.match(text)
        if named is None or language in ("sh", "console"):
            continue
        path = folder / named[1]
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a" if named[2] else "w", encoding="utf-8") as file:
            file.write(text)
