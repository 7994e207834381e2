"""Start, stop and disturb instances of the application, and send them requests."""
