"""Enqueue jobs together with a SQLAlchemy transaction: in an outbox table, or after the commit."""

from zhero._system.integrations import require_version

require_version("sqlalchemy")

from zhero._integrations.sqlalchemy.after_commit import enqueue_after_commit
from zhero._integrations.sqlalchemy.outbox import Outbox
from zhero._system.public_classes import publish

__all__ = ["Outbox", "enqueue_after_commit"]
publish(__name__, Outbox)
