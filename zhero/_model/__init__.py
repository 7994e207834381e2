"""The data that all layers share, and its forms on the wire, on disk and for users.

schema/  plain data types: messages, log entries, calls, effects and events
rules/   functions without state that validate, match and select that data
cron/    cron expressions
codec/   the encoding of the schema, and of the application's values
views/   the objects and log lines that users see
"""
