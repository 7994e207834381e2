"""The worker's side of dispatch: the jobs that primaries have assigned to this node.

`assignments.py` tracks the assigned jobs, and `flow_control.py` shares the slots between primaries.
"""
