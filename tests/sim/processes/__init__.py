"""Simulated processes: a real engine with a simulated event loop, heartbeat thread and executor, and its callers."""
