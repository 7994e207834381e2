"""The task backend, the views and the outbox of `zhero.django`."""
