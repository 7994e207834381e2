"""The model that declares the dashboard's permission. It has no table, so the app needs no migration."""

from importlib import import_module
from typing import Any

models: Any = import_module("django.db.models")


class _NoRows(models.Manager):  # type: ignore[misc]  # pyright: ignore[reportUntypedBaseClass]
    """A manager that sends no query. `dumpdata` reads every model, even an unmanaged one."""

    def get_queryset(self) -> Any:
        return models.QuerySet(self.model).none()  # pyright: ignore[reportUnknownMemberType]


class Dashboard(models.Model):  # type: ignore[misc]  # pyright: ignore[reportUntypedBaseClass]
    """The subject of the permission `zhero.view_dashboard`, which `migrate` creates."""

    id = models.AutoField(primary_key=True)
    objects = _NoRows()

    class Meta:
        managed = False
        base_manager_name = "objects"
        default_permissions = ("view",)
