"""Cron expressions and time zones.

`docs/reference/schedules.md` has the syntax, and the rules for daylight saving time and for missed and failed runs.
"""
