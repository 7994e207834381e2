"""The shop's orders."""

from django.db import models


class Order(models.Model):
    contents = models.JSONField()
