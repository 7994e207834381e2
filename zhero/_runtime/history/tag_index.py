"""The index of a store that finds rows by their tags. It is derived from the labels in each row's details."""

import json
from collections.abc import Iterable, Iterator
from functools import cache, lru_cache
from typing import TYPE_CHECKING

from zhero._model.rules.erasures import Erasures
from zhero._model.schema.payloads import TAG_PREFIX
from zhero._model.schema.tags import Tags, tag_headers, tags_of

from .records import Details, Row, unpack_details

if TYPE_CHECKING:
    from sqlite3 import Connection

SCHEMA = (
    "CREATE TABLE tags (position INTEGER, tag TEXT, PRIMARY KEY (position, tag)) WITHOUT ROWID",
    "CREATE INDEX by_tag ON tags (tag)",
    "CREATE TRIGGER untag AFTER DELETE ON jobs BEGIN DELETE FROM tags WHERE position = old.position; END",
)
_MARK = TAG_PREFIX.encode()
_COUNTED_MAX = 10_000
"""The number of rows from which two tags count as equally common."""
_SCAN_COUNT = 5_000


def tags_of_row(row: Row) -> Tags:
    """Return the tags of a row's job. The details of most rows without tags are not decoded."""
    if _MARK not in row.details:
        return ()
    details: Details = unpack_details(row.details)
    return tags_of(details.labels)


def index_entries(rows: Iterable[Row]) -> list[tuple[int, str]]:
    """Return the rows of the table `tags` for these rows of the table `jobs`."""
    return [(row.position, _text_of(tag)) for row in rows for tag in tags_of_row(row)]


@lru_cache(maxsize=1_024)
def _text_of(tag: tuple[str, str]) -> str:
    return json.dumps(tag, separators=(",", ":"))


def tags_condition(db: Connection, tags: Tags) -> tuple[str, list[str]]:
    """Return an SQL condition for the rows that have all of these tags, and the values of its placeholders."""
    texts = [*map(_text_of, tags)]
    if len(texts) > 1:  # The rarest tag selects the candidates.
        count = f"SELECT count(*) FROM (SELECT 1 FROM tags WHERE tag = ? LIMIT {_COUNTED_MAX})"
        texts = sorted(texts, key=lambda text: db.execute(count, [text]).fetchall())
    other = " AND EXISTS (SELECT 1 FROM tags WHERE position = first.position AND tag = ?)"
    return f"position IN (SELECT position FROM tags AS first WHERE tag = ?{other * (len(texts) - 1)})", texts


def positions_matching(db: Connection, erasures: Erasures) -> Iterator[int]:
    """Yield the positions of the rows whose tags match an erasure, whatever their time.

    An erasure has only a digest of its tags, so this reads the whole index.
    """

    @cache
    def matches(texts: str) -> bool:
        return bool(erasures.latest_of_tags(tag_headers(tuple(map(tuple, json.loads(f"[{texts}]"))))))

    # Each row of a result releases the GIL, so SQLite joins many of them into one text.
    part = "SELECT position, group_concat(tag) AS texts FROM tags WHERE position > ? GROUP BY position"
    query = f"SELECT max(position), group_concat(position || ' ' || texts, char(10)) FROM ({part} ORDER BY 1 LIMIT ?)"
    last = -1
    while erasures.by_tags:
        ((last, lines),) = db.execute(query, [last, _SCAN_COUNT]).fetchall()
        if last is None:
            return
        for line in lines.split("\n"):
            position, _, texts = line.partition(" ")
            if matches(texts):
                yield int(position)
        if matches.cache_info().currsize > 10 * _SCAN_COUNT:
            matches.cache_clear()
