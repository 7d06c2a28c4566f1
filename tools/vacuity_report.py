"""For ``rallypoint review``: print what ``tools.vacuity`` finds in one protocol as a JSON list, and change no file."""

from __future__ import annotations

import json
import sys

from rallypoint.spec.protocols import MODELLED
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.tables import read

from . import vacuity

if __name__ == "__main__":
    [protocol] = (protocol for protocol in MODELLED if protocol.name == sys.argv[1])
    witnesses = read(vacuity.WITNESSES).get(protocol.name, ())
    print(json.dumps(vacuity.check(protocol, load_manifest(), witnesses).problems))
