"""Simulated jobs that receive messages and invoke children, and the callers that use them."""
