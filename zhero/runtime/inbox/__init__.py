"""The inbox of the journal, which holds the jobs that were enqueued while no node was running."""
