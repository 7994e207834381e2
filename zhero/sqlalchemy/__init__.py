"""Enqueue jobs together with a SQLAlchemy transaction: in an outbox table, or after the commit."""

from ..integrations import require_version

require_version("sqlalchemy")

from .after_commit import enqueue_after_commit
from .outbox import Outbox

__all__ = ["Outbox", "enqueue_after_commit"]
