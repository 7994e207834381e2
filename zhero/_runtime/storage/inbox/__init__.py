"""The inbox of the journal, for jobs that were enqueued while no node was running, and the relay of stored calls."""
