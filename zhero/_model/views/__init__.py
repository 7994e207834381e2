"""What users see of a node: snapshots of its state, events, log lines and errors, with sensitive values redacted."""
