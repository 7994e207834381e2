"""Cluster membership: which nodes are members, and which of them are alive.

`member_list.py` stores the members. `detector.py` and `swim.py` detect failures. `joining.py` admits new nodes and
merges member lists that differ. `majority.py` decides whether this node is on the larger side of a network partition.
`link.py` delivers messages reliably and in order. `membership.py` connects these parts.
"""
