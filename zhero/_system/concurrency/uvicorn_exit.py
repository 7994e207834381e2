"""Make uvicorn wait for the nodes of its process, including those that no lifespan stops.

After a graceful shutdown, uvicorn raises SIGTERM again with the default handler. The process then ends without running
any exit hook, so `program_exit` cannot drain the node of a WSGI application. On Windows, Ctrl-Break does the same.
"""

import functools
from typing import Any

from ..diagnostics.private_names import has_private_names
from ..os.signals import TERMINATION
from . import program_exit
from .blocking import in_thread
from .loaded_modules import loaded_module


def drain_when_uvicorn_stops() -> bool:
    """Make uvicorn drain the running nodes before SIGTERM ends the process. Return False if uvicorn is not in use."""
    module = loaded_module("uvicorn.server")
    if module is not None and hasattr(module.Server, "capture_signals"):  # Earlier versions exit normally.
        _extend_shutdown(module.Server)
    return module is not None


@functools.cache
def _extend_shutdown(server_class: Any) -> None:
    shutdown = server_class.shutdown

    @functools.wraps(shutdown)
    async def shutdown_and_drain(server: Any, *args: Any, **kwargs: Any) -> None:
        await shutdown(server, *args, **kwargs)
        is_known = has_private_names(server, "_captured_signals", otherwise="only a lifespan drains a node on SIGTERM")
        # After any other kind of stop, the program continues, and may still need its nodes.
        if is_known and TERMINATION in server._captured_signals:
            await in_thread("zhero-exit", program_exit.stop_nodes)

    server_class.shutdown = shutdown_and_drain
