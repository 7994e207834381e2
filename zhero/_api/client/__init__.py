"""Enqueueing from a process that has no running node."""
