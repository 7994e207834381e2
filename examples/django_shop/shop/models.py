"""The shop's orders."""

from __future__ import annotations

from django.db import models


class Order(models.Model):
    contents = models.JSONField()
