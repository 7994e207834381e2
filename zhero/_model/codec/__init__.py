"""Serialization of task arguments, results, wire messages and journal records."""
