"""The health command that a node must pass before it joins a round. It comes from the node's own options only."""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
from contextlib import suppress

from rallypoint.impl.core.errors import UnhealthyNodeError

SHOWN_OUTPUT_BYTES = 400
REAP_TIMEOUT_S = 5.0  # A tool that hangs in a device driver does not end on SIGKILL.


def check_health(command: str, timeout: float) -> None:
    """Run ``command`` in a shell. Raises UnhealthyNodeError unless it exits with 0 within ``timeout`` seconds."""
    with tempfile.TemporaryFile() as output:
        process = subprocess.Popen(
            command, shell=True, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
        try:
            if process.wait(timeout) == 0:
                return
            problem = f"exited with {process.returncode}"
        except subprocess.TimeoutExpired:
            problem = f"did not finish within health_timeout={timeout:g} s"
        finally:
            if process.returncode is None:
                with suppress(OSError, subprocess.TimeoutExpired):
                    os.killpg(process.pid, signal.SIGKILL)
                    process.wait(REAP_TIMEOUT_S)
        output.seek(max(0, output.seek(0, os.SEEK_END) - SHOWN_OUTPUT_BYTES))
        if printed := output.read(SHOWN_OUTPUT_BYTES).decode(errors="replace").strip():
            problem += f" and printed {printed!r}"
    raise UnhealthyNodeError(f"the health command {command!r} {problem}: repair this node and start it again")
