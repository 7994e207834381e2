"""The outbox and the after-commit calls of `zhero.sqlalchemy`."""
