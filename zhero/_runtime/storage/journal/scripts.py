"""Turn a small transaction into an SQL script that contains its values.

`sqlite3` releases the GIL five or six times for a statement with parameters, but only once for each statement of a
script. In a busy process, regaining the GIL takes far longer than the write.
"""

from .tables import Op

STATEMENT_MAX_BYTES = 4_096
"""The average size of the binary values per statement up to which a script is used.

Parsing the values takes about 15 µs per kilobyte, whereas the saving is the same for each statement.
"""
SCRIPT_MAX_BYTES = 256 * 1024
"""The total size of the binary values up to which a script is used."""


def as_script(ops: list[Op]) -> str | None:
    """Return a script that executes the statements in one transaction, or None if their values are too large."""
    size_bytes = sum([len(value) for _, rows in ops for row in rows for value in row if type(value) is bytes])
    if size_bytes > min(STATEMENT_MAX_BYTES * len(ops), SCRIPT_MAX_BYTES):
        return None
    statements: list[str] = []
    for sql, rows in ops:
        if "(*)" in sql:
            statements.append(sql.replace("*", "), (".join([", ".join(map(_literal, row)) for row in rows])))
        else:
            statements += [sql.replace("?", "{}").format(*map(_literal, row)) for row in rows]
    return statements[0] if len(statements) == 1 else ";".join(["BEGIN IMMEDIATE", *statements, "COMMIT"])


def _literal(value: bytes | str | int) -> str:
    if isinstance(value, bytes):
        return f"x'{value.hex()}'"
    return f"CAST(x'{value.encode().hex()}' AS TEXT)" if isinstance(value, str) else f"{value:d}"
