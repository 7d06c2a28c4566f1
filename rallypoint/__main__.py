"""Lets ``python -m rallypoint`` run the command."""

import sys

from rallypoint.cli.main import main

sys.exit(main())
