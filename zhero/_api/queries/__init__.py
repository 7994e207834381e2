"""Answers that combine several listings: the search for a job, groups of failures, and the graph of a workflow."""
