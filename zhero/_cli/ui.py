"""`zhero ui`: serve the dashboard of a running cluster until Ctrl-C."""

import argparse
import asyncio
import logging
lazy import webbrowser

from zhero._api.client.client import Client
lazy from zhero._dashboard.server import DashboardServer
lazy from zhero._dashboard.site import Dashboard

from .output import print_notice


async def ui(client: Client, args: argparse.Namespace) -> bool:
    """Serve the dashboard, and open it in a browser if one is available."""
    site = Dashboard(client, read_only=args.read_only)
    if args.print_token:
        print(site.tokens()[0])
        return True
    host, port = args.port or ("127.0.0.1", 0)
    # Log dashboard actions to the terminal, as a node does.
    logging.basicConfig(format="%(asctime)s %(message)s", datefmt="%H:%M:%S")
    logging.getLogger("zhero").setLevel(logging.INFO)
    async with DashboardServer(site, host, port) as web:
        link = site.link(web.url)
        print(link, flush=True)
        if not args.no_browser and not webbrowser.open(link):
            print_notice("could not start a browser: open the URL above manually")
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:  # Ctrl-C is the normal way to end this command.
            task = asyncio.current_task()
            assert task is not None
            task.uncancel()
    return True
