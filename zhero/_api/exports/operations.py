"""Export and import for `Node` and `Client`. The work on the file runs in a thread, off the event loop."""

import asyncio
from pathlib import Path

from zhero._model.views.exports import ExportSummary, ImportSummary

from .contents import no_progress
from .file_format import read_export, write_export
from .from_cluster import contents_of_cluster
from .requests import Ask
from .restore import restore


async def export_to_file(ask: Ask, file: Path, *, salvage: bool) -> ExportSummary:
    """Export a running cluster. See `Hub.export_jobs`."""
    contents = await contents_of_cluster(ask, no_progress, salvage=salvage)
    await asyncio.to_thread(write_export, file, contents, no_progress)
    return await asyncio.to_thread(contents.summary)


async def import_from_file(ask: Ask, file: Path, *, paused: bool) -> ImportSummary:
    """Import a file into a running cluster. See `Hub.import_jobs`."""
    contents = await asyncio.to_thread(read_export, file, no_progress)
    return await restore(ask, contents, no_progress, paused=paused)
