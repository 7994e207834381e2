"""The inputs of an engine apart from calls, frames and the time, grouped by the part of the runtime that produces them.

A method that returns effects has run a round (see `rounds.py`). `status.py` has the questions that change nothing.
"""
