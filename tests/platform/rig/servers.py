"""The commands that run the application."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Server:
    """A way to run the application.

    Attributes:
        arguments: what follows `python`.
        recycle_option: the option that replaces a worker after a number of requests. Empty: there are no workers.
    """

    arguments: str
    recycle_option: str = ""

    @property
    def has_workers(self):
        return bool(self.recycle_option)


_GUNICORN = "-m gunicorn --bind {host}:{port} --workers {workers} --timeout 120 --graceful-timeout 60"
# If a worker is killed during a health check, uvicorn replaces it only when that check has timed out. The timeout must
# therefore be shorter than `PATIENCE_S`.
_UVICORN = "-m uvicorn --host {host} --port {port} --workers {workers} --no-access-log --timeout-worker-healthcheck 60"

SERVERS = {
    "gunicorn-sync": Server(f"{_GUNICORN} shop.wsgi", "--max-requests"),
    "gunicorn-threads": Server(f"{_GUNICORN} --threads 4 shop.wsgi", "--max-requests"),
    "gunicorn-uvicorn": Server(f"{_GUNICORN} -k uvicorn_worker.UvicornWorker --preload shop.asgi", "--max-requests"),
    "uvicorn": Server(f"{_UVICORN} shop.asgi:application", "--limit-max-requests"),
    "zhero-run": Server("-m zhero run shop.worker:node"),
}
"""The servers that `--server` can choose."""

PROGRAMS = {
    **SERVERS,
    "django-wsgi": Server(f"{_GUNICORN} --threads 4 shop.django_site.wsgi", "--max-requests"),
    "django-asgi": Server(f"{_UVICORN} shop.django_site.asgi:application", "--limit-max-requests"),
    "django-celery": Server(f"{_GUNICORN} --threads 4 shop.celery_site.wsgi", "--max-requests"),
    "zhero-command": Server("-m zhero"),
    "visiting-client": Server("-m shop.visitor client"),
    "visiting-node": Server("-m shop.visitor node"),
}
