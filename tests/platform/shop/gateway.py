"""Serve the routes through WSGI."""

import asyncio
from http import HTTPStatus

from .routes import respond


def wsgi_application(node):
    def application(environ, start_response):
        status, body = asyncio.run(respond(node, environ["PATH_INFO"]))
        start_response(f"{status} {HTTPStatus(status).phrase}", [("Content-Length", str(len(body)))])
        return [body]

    return application
