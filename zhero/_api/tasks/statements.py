"""Classify SQL text, for what the database cannot report about a transaction."""

import re
from enum import IntEnum


class Effect(IntEnum):
    """What a statement may leave in its transaction. A transaction has the highest effect of its statements."""

    NONE = 0
    STATE = 1  # a setting, a lock, a savepoint, or whatever a function does
    UNKNOWN = 2
    WRITE = 3


_WRITE = re.compile(r"\s*(?:insert|update|delete|merge|notify)\b", re.IGNORECASE)
_QUOTED_OR_COMMENT = re.compile(r"""('[^']*'|"[^"]*"|`[^`]*`)|/\*.*?\*/|--[^\n]*""", re.DOTALL)
_QUERY = re.compile(r"[\s(]*(?:select|with|values|table|explain|show|describe)\b|\s*(?:begin\s*)?$")
_CONTROL = re.compile(r"\s*(?:set|reset|lock|pragma|begin|savepoint|release|rollback)\b")
_LOCK = re.compile(r"\bfor\s+(?:no\s+key\s+|key\s+)?(?:update|share)\b|\block\s+in\b|\b(?:upd|hold|x|tab)lock")
_CHANGE = re.compile(r"\b(?:insert|update|delete|merge|into)\b")
_CALL = re.compile(r"\b(\w+)\s*\(")
_HARMLESS_CALL = re.compile(
    "select|from|join|lateral|on|using|where|and|or|not|in|exists|any|all|as|by|having|union|intersect|except|values|"
    "when|then|else|between|like|distinct|over|filter|limit|offset|cast|varchar|numeric|decimal|"
    "count|sum|min|max|avg|coalesce|nullif|lower|upper|length|abs|round|now|extract|row_number|current_setting"
)
"""The keywords, types and functions without side effects that can precede a parenthesis."""


def effect_of(sql: str) -> Effect:
    """Return the highest effect of the statements in a text."""
    if _WRITE.match(sql):
        return Effect.WRITE
    code = _QUOTED_OR_COMMENT.sub(lambda match: " quoted " if match[1] else " ", sql).lower()
    effect = max(map(_effect_of_statement, code.split(";")))
    # The end of a string with an escape or with dollar quotes depends on the database.
    return max(effect, Effect.STATE) if "\\'" in sql or re.search(r"\$\w*\$", code) else effect


def _effect_of_statement(code: str) -> Effect:
    if _WRITE.match(code):
        return Effect.WRITE
    if not _QUERY.match(code):
        return Effect.STATE if _CONTROL.match(code) else Effect.UNKNOWN
    code, locks_count = _LOCK.subn(" ", code)
    if _CHANGE.search(code):
        return Effect.UNKNOWN
    is_plain = not locks_count and all(map(_HARMLESS_CALL.fullmatch, _CALL.findall(code)))
    return Effect.NONE if is_plain else Effect.STATE
