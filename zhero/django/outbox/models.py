"""The model of the outbox's table. zhero itself uses plain SQL, so the model sends no signals."""

from importlib import import_module
from typing import Any

from zhero._integrations.outbox.table import TABLE

models: Any = import_module("django.db.models")


class Row(models.Model):  # type: ignore[misc]  # pyright: ignore[reportUntypedBaseClass]
    """A job that the cluster has not accepted yet. `zhero._integrations.outbox.table.Row` describes the fields."""

    id = models.CharField(max_length=32, primary_key=True)
    task = models.TextField()
    job = models.TextField()
    record = models.BinaryField()
    called_at_ns = models.BigIntegerField()
    due_at_ms = models.BigIntegerField()
    error = models.TextField(null=True)
    is_in_doubt = models.BooleanField()

    class Meta:
        db_table = TABLE
        default_permissions = ()
        indexes = (models.Index(fields=["due_at_ms", "id"], name="zhero_outbox_due"),)
