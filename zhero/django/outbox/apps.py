"""The app configuration of the outbox."""

from __future__ import annotations

from ..contract import AppConfig


class OutboxConfig(AppConfig):  # type: ignore[misc]  # pyright: ignore[reportUntypedBaseClass]
    name = "zhero.django.outbox"
    label = "zhero_outbox"
    verbose_name = "zhero outbox"
