"""The inputs of an engine apart from calls, frames and the time, grouped by the part of the runtime that produces them.

A method that takes the time runs a round and returns its effects. `status.py` has the questions that change nothing.
"""
