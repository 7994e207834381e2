"""The search terms of a stored job: its words, and a hash of each argument.

They let SQLite skip nearly all rows that a search cannot match. `TextSearch` decides about the remaining ones.
"""

import re
from collections.abc import Iterable
from hashlib import blake2b

from zhero._model.codec.search import ParamsSearch, binary_markers
from zhero._model.codec.texts import canonical_text, canonical_texts, scalars, text_of
from zhero._model.rules.search import TextSearch, fold

WORDS_MAX_LENGTH = 20_000
"""The maximum length of a job's searchable text, in characters."""
_SEPARATOR = "\x1f"  # keeps a search from matching across two values
_VALUES = "substr(details, instr(details, x'a361'))"
"""The encoded `Details` from their scope ("any" or "all") on. The node's name and the times come before it."""


def field_hash(name: str, value: object) -> bytes:
    """Return the hash by which a search finds the jobs whose argument `name` has this value."""
    return blake2b(f"{name}{_SEPARATOR}{text_of(value)}".encode(errors="backslashreplace"), digest_size=8).digest()


def argument_hashes(name: str, value: object) -> bytes:
    """Return the hashes that a row stores for an argument: that of its text, and one that equal values share."""
    # A string gets no second hash, so that "07" does not find the string "7".
    equal = b"" if isinstance(value, str) else field_hash(name + _SEPARATOR, canonical_text(value))
    return field_hash(name, value) + equal


def wanted_hashes(name: str, value: object) -> set[bytes]:
    """Return the hashes of which a row has at least one if its argument `name` is equal to `value`."""
    return {field_hash(name, value), *[field_hash(name + _SEPARATOR, text) for text in canonical_texts(value)]}


def words_of(texts: Iterable[str], values: Iterable[object]) -> str:
    """Return the searchable text of a job, which consists of `texts` and the scalars in its argument values."""
    return fold(_SEPARATOR.join([*filter(None, texts), *map(text_of, scalars(values))])[:WORDS_MAX_LENGTH])


def candidates(search: TextSearch, params: ParamsSearch) -> str:
    """Return an SQL condition that holds for every finished job that `search` matches, and for few others."""
    options = [_has_part(part) for part in params.parts]
    for whole in params.wholes:
        delimited = _sql(f"{_SEPARATOR}{whole}{_SEPARATOR}")
        options.append(f"instr(words, {_sql(whole)}) AND instr(words || {_sql(_SEPARATOR)}, {delimited})")
    if params.arguments:
        hashes = [[field_hash(name, text) for text in texts] for name, texts in params.arguments]
        options.append(" AND ".join(_any(f"instr(fields, x'{one.hex()}')" for one in group) for group in hashes))
    if search.may_be_id:
        options.append(f"instr(hex(job), {_sql(search.text.upper())})")
    # Attempts that 0.3.0 has stored have no words, and SQLite folds only ASCII letters.
    word = max(re.findall("[a-z0-9]*", search.text), key=len)
    has_error = f"instr(words, {_sql(search.text)}) OR words = '' AND instr(lower({_VALUES}), {_sql(word)})"
    return _any([*options, f"job IN (SELECT job FROM jobs WHERE status = '' AND ({has_error}))"])


def _has_part(part: str) -> str:
    condition = f"instr(words, {_sql(part)})"
    if part.strip("0123456789.-+e") and part not in "true false null":
        return condition
    # The words also have the values that match only as a whole. Those are not encoded as text.
    markers = [f"instr(details, x'{marker.hex()}')" for marker in binary_markers(part)]
    return f"{condition} AND " + _any([f"instr(lower(task || key || {_VALUES}), {_sql(part)})", *markers])


def _any(conditions: Iterable[str]) -> str:
    return f"({' OR '.join(conditions)})"


def _sql(text: str) -> str:
    """Return an SQL constant for a text. Hexadecimal digits need no escaping."""
    return f"CAST(x'{text.encode().hex()}' AS TEXT)"
