"""The format of the intake's files, which are in the directory `intake/` of a journal.

A file is named `NODE-BOOT-REJOINS-TERM-MARKER`: the id of the shard that receives its jobs, and four random bytes. Each
record has these parts:

    marker    4 bytes   the marker of the file, by which a reader finds the next record after a damaged one
    size      uint32    the size of the body
    checksum  uint32    the CRC-32 of the body, XOR the low half of the position
    position  uint64    see `Put.position`
    body      msgpack   [encoded header, at_ms, due_at_ms, [job id, arguments, job id, arguments, ...]]

Large arguments are references to payload files (see `shared_files.py`). A record without its files counts as missing.

Numbers are little-endian. The files belong to journal version 6.
"""

import contextlib
import os
import struct
from collections.abc import Callable, Iterator
from functools import lru_cache
from pathlib import Path
from zlib import crc32

from msgpack import unpackb

from zhero._core.shard.lineage import intake_log_id
from zhero._model.codec.large_values import SHARED_BYTES, reference_hook, with_references
from zhero._model.codec.records import pack_row, packer
from zhero._model.schema.entries import Put
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.values import Header

from .data_dir import INTAKE_DIR
from .payload_files import PayloadFiles
from .payload_format import PayloadMissing

MARKER_BYTES = 4
WITNESSED_SUFFIX = ".witnessed"
"""The end of the name of a file with the records of another node's shard (see `witness_files.py`)."""
SHARED_HEADERS_MAX_COUNT = 1_000
"""How many encoded headers a writer keeps."""
_PREFIX = struct.Struct(f"<{MARKER_BYTES}sIIQ")
_pack_header, _unpack_header = packer(Header, "header")


def file_name(shard_id: ShardId, marker: bytes) -> str:
    node, boot, rejoin_count = shard_id.primary
    return f"{node.hex()}-{boot}-{rejoin_count}-{shard_id.term}-{marker.hex()}"


class BodyEncoder:
    """Encodes the bodies of records. Any thread may use it."""

    def __init__(self) -> None:
        self._headers: dict[int, tuple[Header, bytes]] = {}  # The reference to each header keeps its id in use.

    def encode(self, put: Put, share: Callable[[bytes], bytes | None] | None = None) -> tuple[bytes, int]:
        """Return the body of a record, and its CRC-32.

        Args:
            share: Writes large arguments to a file and returns their id, or returns None.
        """
        header = put.header
        if (cached := self._headers.get(id(header))) is None:
            cached = header, _pack_header(header)
            if len(self._headers) >= SHARED_HEADERS_MAX_COUNT:
                self._headers = {}
            if not header.is_unshared:
                self._headers[id(header)] = cached
        jobs: list[bytes] = []
        for job, params in put.jobs:
            jobs += job.to_bytes(16), params
        values = jobs if share is None else with_references(jobs, SHARED_BYTES, share)
        body = pack_row([cached[1], put.at_ms, put.due_at_ms, values])
        return body, crc32(body)


def record_prefix(marker: bytes, body: bytes, checksum: int, position: int) -> bytes:
    return _PREFIX.pack(marker, len(body), checksum ^ position & 0xFFFFFFFF, position)


def intake_paths(folder: Path) -> list[Path]:
    """Return the intake files of the journal in `folder`.

    Raises:
        OSError: The directory exists, but cannot be listed.
    """
    try:
        return [folder / INTAKE_DIR / name for name in os.listdir(folder / INTAKE_DIR)]
    except FileNotFoundError:
        return []


def read_intakes(
    folder: Path, files: PayloadFiles | None = None, incomplete: dict[ShardId, list[Put]] | None = None
) -> dict[ShardId, list[Put]]:
    """Return the intact records of the journal in `folder`; see `JournalContents.intakes`.

    Args:
        files: The payload files of that journal, if the caller reads its rows too.
        incomplete: Receives the records that have lost a payload file.

    Raises:
        OSError: A file cannot be read.
        WireError: An intact record has an unknown format.
    """
    intakes: dict[ShardId, dict[int, Put]] = {}  # A record can be in two files.
    files = files or PayloadFiles(folder)

    def value_of(payload_id: bytes) -> bytes:
        try:
            return files.read_for_intake(payload_id)
        except PayloadMissing:
            return b""  # Encoded arguments are never empty.

    for path in intake_paths(folder):
        try:
            node, boot, rejoin_count, term, marker = path.name.removesuffix(WITNESSED_SUFFIX).split("-")
            primary = Incarnation(NodeId(bytes.fromhex(node)), int(boot), int(rejoin_count))
            shard_id, marker_bytes = ShardId("own", primary, int(term)), bytes.fromhex(marker)
        except ValueError:  # Another program has created the file.
            continue
        for put in _records(path.read_bytes(), marker_bytes, intake_log_id(shard_id), value_of):
            if all(params for _, params in put.jobs):
                intakes.setdefault(shard_id, {})[put.position] = put
            elif incomplete is not None:
                incomplete.setdefault(shard_id, []).append(put)
    return {shard_id: [puts[position] for position in sorted(puts)] for shard_id, puts in intakes.items()}


def _records(data: bytes, marker: bytes, log_id: int, value_of: Callable[[bytes], bytes]) -> Iterator[Put]:
    header_of, offset = lru_cache(SHARED_HEADERS_MAX_COUNT)(_unpack_header), 0
    while 0 <= (offset := data.find(marker, offset)) <= len(data) - _PREFIX.size:
        _, size, checksum, position = _PREFIX.unpack_from(data, offset)
        body = data[offset + _PREFIX.size : offset + _PREFIX.size + size]
        if not body or crc32(body) != checksum ^ position & 0xFFFFFFFF:
            offset += 1
            continue
        offset += _PREFIX.size + size
        encoded_header, at_ms, due_at_ms, values = unpackb(body, ext_hook=reference_hook(value_of))
        header: Header = header_of(encoded_header)
        jobs = [(JobId(int.from_bytes(job)), params) for job, params in zip(values[::2], values[1::2], strict=True)]
        yield Put(header, jobs, at_ms, due_at_ms, header.once, log_id=log_id, position=position)


def remove_intakes(folder: Path) -> None:
    """Remove the intake of a journal that has been deleted."""
    with contextlib.suppress(OSError):  # The next node removes what is left.
        for path in intake_paths(folder):
            path.unlink()
        (folder / INTAKE_DIR).rmdir()
