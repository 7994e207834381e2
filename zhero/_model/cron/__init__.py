"""Cron expressions and time zones.

`docs/guides/schedules.md` has the syntax, and the rules for daylight saving time and for missed and failed runs.
"""
