"""Run the `zhero` command as `python -m zhero`."""

import sys

from zhero._cli.main import main

sys.exit(main())
