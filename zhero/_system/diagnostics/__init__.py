"""Reporting of problems to users: the `zhero` logger, and suggestions for misspelled names."""
