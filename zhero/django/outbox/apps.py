"""The app configuration of the outbox."""

from importlib import import_module

from zhero._api.tasks.django_backend import main_backend
from zhero._integrations.django.contract import AppConfig
from zhero._integrations.django.process import migrating


class OutboxConfig(AppConfig):  # type: ignore[misc]  # pyright: ignore[reportUntypedBaseClass]
    name = "zhero.django.outbox"
    label = "zhero_outbox"
    verbose_name = "zhero outbox"

    def ready(self) -> None:
        signals = import_module("django.db.models.signals")
        signals.pre_migrate.connect(_begin_migrations)
        signals.post_migrate.connect(_end_migrations)
        main_backend()  # It creates the outbox, which an application's own node must relay too.


def _begin_migrations(**_: object) -> None:
    migrating.set()


def _end_migrations(**_: object) -> None:
    migrating.clear()
