"""Fixtures that several integration test files use."""

from tests.support.django_project import project
from tests.support.postgres import postgres, postgres_server

__all__ = ["postgres", "postgres_server", "project"]
