"""Create the table of the outbox."""

from importlib import import_module
from typing import Any

migrations: Any = import_module("django.db.migrations")
models: Any = import_module("django.db.models")


class Migration(migrations.Migration):  # type: ignore[misc]  # pyright: ignore[reportUntypedBaseClass]
    initial = True
    operations = (
        migrations.CreateModel(
            name="Row",
            fields=[
                ("id", models.CharField(max_length=32, primary_key=True, serialize=False)),
                ("task", models.TextField()),
                ("job", models.TextField()),
                ("record", models.BinaryField()),
                ("called_at_ns", models.BigIntegerField()),
                ("due_at_ms", models.BigIntegerField()),
                ("error", models.TextField(null=True)),
                ("is_in_doubt", models.BooleanField()),
            ],
            options={
                "db_table": "zhero_outbox",
                "default_permissions": (),
                "indexes": [models.Index(fields=["due_at_ms", "id"], name="zhero_outbox_due")],
            },
        ),
    )
