"""A command ``torchrun`` that need not import torch, for tests of shell lines and manifests.

The command hands its arguments, variables and outputs to a fork of the test, and stands for that fork until it ends.
What our entry points do while torch is imported does not happen again. Use it inside ``network.isolated``, which
ends the forks.
"""

import json
import os
import signal
import socket
import sys
import tempfile
from multiprocessing.connection import wait
from pathlib import Path

from torch.distributed import run

from rallypoint.testing.agent.jobs.torchrun_job import undo_capturing
from rallypoint.testing.processes.child import FORK

COMMAND = f"""#!{sys.executable} -S
import json, os, signal, socket, sys
server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
server.connect(sys.argv[0] + ".socket")
socket.send_fds(server, [json.dumps([sys.argv, dict(os.environ), os.getcwd()]).encode()], [1, 2])
signal.signal(signal.SIGTERM, lambda number, _: server.send(bytes([number])))
sys.exit(server.recv(1)[0])
"""


def install_warm_torchrun(prepare=lambda: None):
    """Return a value for PATH that finds the command. ``prepare`` runs in each agent before torchrun does."""
    command = Path(tempfile.mkdtemp(), "torchrun")
    command.write_text(COMMAND)
    command.chmod(0o700)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(f"{command}.socket")
        listener.listen()
        FORK.Process(target=_serve, args=(listener, prepare)).start()
    return os.pathsep.join([str(command.parent), str(Path(sys.executable).parent), os.environ["PATH"]])


def _serve(listener, prepare):
    while True:
        with listener.accept()[0] as command:
            FORK.Process(target=_supervise, args=(command, prepare)).start()


def _supervise(command, prepare):
    launch, outputs, *_ = socket.recv_fds(command, 1 << 20, 2)
    agent = FORK.Process(target=_run_agent, args=(*json.loads(launch), outputs, prepare))
    agent.start()
    while agent.sentinel not in wait([command, agent.sentinel]):
        if not (number := command.recv(1)):
            os.kill(agent.pid, signal.SIGKILL)
            return
        os.kill(agent.pid, number[0])
    agent.join()
    command.send(bytes([agent.exitcode % 256]))


def _run_agent(arguments, variables, folder, outputs, prepare):
    for descriptor, output in enumerate(outputs, 1):
        os.dup2(output, descriptor)
    undo_capturing()
    os.environ.clear()
    os.environ.update(variables)
    os.chdir(folder)
    sys.argv, sys.excepthook = arguments, sys.__excepthook__
    prepare()
    try:
        run.main()
    except Exception:
        sys.excepthook(*sys.exc_info())  # multiprocessing would not call it.
        sys.exit(1)
