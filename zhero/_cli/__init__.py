"""The `zhero` command. `parser.py` declares its options, and `main.py` runs one command."""
