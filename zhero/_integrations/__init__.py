"""The implementations behind `zhero.celery`, `zhero.django` and `zhero.sqlalchemy`, and their outbox."""
