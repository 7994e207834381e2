"""Run the `zhero` command as `python -m zhero`."""

import sys

from .cli.main import main

sys.exit(main())
