"""Public views of the engine's state and events: snapshots, log lines, errors and redaction."""
