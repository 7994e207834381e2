"""Find out whether a connection or an engine commits each statement at once."""

from contextlib import suppress
from functools import cache

from sqlalchemy import Connection, Engine

from zhero._system.diagnostics.logger import LOG


def is_autocommit(connection: Connection) -> bool:
    """Return whether the driver is in autocommit mode, however the application has set it."""
    detect = getattr(connection.dialect, "detect_autocommit_setting", None)  # since SQLAlchemy 2.0.43
    if detect is not None and not (connection.closed or connection.invalidated):
        pooled = connection.connection
        with suppress(NotImplementedError):
            # With SQLite, applications switch off the driver's transactions and send BEGIN from a listener.
            return bool(detect(pooled.dbapi_connection)) and not getattr(pooled.driver_connection, "in_transaction", 0)
    return has_autocommit_option(connection)


def has_autocommit_option(bind: Engine | Connection) -> bool:
    """Return whether SQLAlchemy's option `isolation_level` is "AUTOCOMMIT". This needs no connection."""
    level = bind.get_execution_options().get("isolation_level")
    if level is None:
        try:  # No public attribute has the argument of `create_engine`.
            level = vars(bind.dialect)["_on_connect_isolation_level"]
        except KeyError:
            _warn_of_unknown_level()
    return bool(level == "AUTOCOMMIT")


@cache
def _warn_of_unknown_level() -> None:
    LOG.warning(
        "! zhero cannot read the isolation level of an engine in this version of SQLAlchemy, so a session in "
        "autocommit mode drops its jobs unless you commit it; upgrade zhero"
    )
