"""Reading a file of JSON lines while another process appends to it."""

import json


def read_complete_lines(path):
    """Return the values of all complete lines. A reader can see the first part of a write without the rest."""
    return [json.loads(line) for line in path.read_bytes().split(b"\n")[:-1]]
