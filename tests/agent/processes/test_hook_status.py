"""What the hook tells the agent. The workers imitate the few private names of PyTorch that it reads."""

from __future__ import annotations

import ast
import builtins
import os
import socket
from contextlib import closing, suppress
from functools import partial
from typing import NamedTuple

import pytest
from driver_contracts.scripts import Script
from hypothesis import given, settings
from hypothesis import strategies as st
from isolated_tests import (
    await_that,
    in_own_process,
    read_file,
    read_log,
    write_file,
)

import rallypoint
from rallypoint.impl.agent.workers.hooks import HookedFunction, WorkerHooks
from rallypoint.impl.agent.workers.startup.rallypoint_hook import HOOK_VARIABLE
from rallypoint.model.agent.workers.status import WorkerStatus
from rallypoint.testing.processes.child import fork

C10D = "torch.distributed.distributed_c10d"
WORKER_API = os.path.join(os.path.dirname(rallypoint.__file__), "worker.py")
PLACES = {
    "script": ("__main__", "step"),
    "collective": (C10D, "all_reduce"),
    "destroy": (C10D, "destroy_process_group"),
    "backward": ("torch.autograd.graph", "run_backward"),
    "forward": ("torch.nn.modules.linear", "forward"),
    "save": ("torch.serialization", "save"),
    "save of a library": ("deepspeed.runtime.engine", "save_checkpoint"),
}
"""The module and the function in which a worker's main thread stands."""
TRAINING = f"""
import contextlib, dis, json, types
def module(name, **names):
    vars(sys.modules.setdefault(name, types.ModuleType(name))).update(names)
    return sys.modules[name]
class Group:
    def __init__(self, backend, count):
        self._device_types, self.name = ["device"], lambda: backend
        self._get_backend, self._get_sequence_number_for_group = lambda _: self, lambda: count
def join(groups, pending=0, unrecorded=()):
    def dump(backend):
        counts = [count for name, count in groups if name == backend and backend not in unrecorded]
        status = [dict(last_enqueued_collective=str(n), last_completed_collective=str(n - pending)) for n in counts]
        text = json.dumps(dict(pg_status=dict(enumerate(status))))
        return lambda includeCollectives: os.abort() if includeCollectives else text
    by_name = lambda backend="gloo", **options: dump(backend)(**options)
    module("torch._C._distributed_c10d", _dump_fr_trace_json=by_name, _dump_nccl_trace_json=dump("nccl"))
    module("torch_npu._C._distributed_c10d", _dump_hccl_trace_json=dump("hccl"))
    module({C10D!r}, _world=types.SimpleNamespace(pg_names={{Group(*it): n for n, it in enumerate(groups)}}))
def use(device, has_graphs):
    kind = type("Graph", (), {{}})
    name, graph = dict(cuda=("torch.cuda", "CUDAGraph"), npu=("torch_npu.npu", "NPUGraph"))[device]
    subclass = type("Subclass", (kind,), {{}})
    graphs = [dict(plain=kind, subclass=subclass, frozen=kind)[has_graphs]()] if has_graphs else []
    if has_graphs == "frozen":
        __import__("gc").freeze()
    module(name, _initialized=True, graphs=graphs, **{{graph: kind}})
def stand(label, name="__main__", function="step"):
    names = dict(__name__=name, say=say, read=os.read)
    exec(compile(f"def {{function}}(): say(); read(0, 1)", f"{{label}}:/{{name.replace('.', '/')}}.py", "exec"), names)
    names[function]()
def fail(kinds, text):
    try:
        if kinds[1:]:
            fail(kinds[1:], text)
    finally:
        raise getattr(__builtins__, kinds[0])(str(text))
api = module("rallypoint.worker")
api.__file__ = {WORKER_API!r}
exec(open(api.__file__).read(), vars(api))
"""
SCENES = """
for number, (groups, pending, unrecorded, place, phase, errors) in enumerate(scenes):
    join(groups, pending, unrecorded)
    with getattr(api, phase)() if phase else contextlib.nullcontext():
        try:
            errors and fail(errors, number)
        except Exception:
            stand(f"first{number}", *place), stand(f"second{number}", *place)
        else:
            stand(f"first{number}", *place), stand(f"second{number}", *place)
"""


class Scene(NamedTuple):
    """What a worker does at one moment."""

    groups: list[tuple[str, int]]
    """The backend of each process group, and its number of collectives."""
    pending: int
    """How many of them are not complete."""
    unrecorded: list[str]
    """The backends whose flight recorder is off."""
    place: str
    phase: str
    errors: list[str]
    """The exception that it handles, and those that led to it."""


def _observe(hooks: WorkerHooks, script: Script, label: str, local_rank: int = 0) -> WorkerStatus:
    """Return the status of the worker at its next ``stand``, and let it go on."""
    script.read_line()
    while not (status := hooks.read_status()[local_rank]).position.startswith(f"{label}:"):
        assert not status.is_unreadable
        assert not status.is_exiting
        hooks.receive(0.05)
    script.resume()
    return status


KINDS_OF_ERRORS = st.sampled_from(["ValueError", "RuntimeError", "NotImplementedError"])
BACKENDS = st.sampled_from(["gloo", "nccl", "nccl2", "hccl", "xccl"])
SCENE = st.builds(
    Scene,
    st.lists(st.tuples(BACKENDS, st.integers(2, 99)), max_size=3),
    st.integers(0, 1),
    st.lists(BACKENDS, max_size=1),
    st.sampled_from(list(PLACES)),
    st.sampled_from(["", "long_phase", "saving"]),
    st.lists(KINDS_OF_ERRORS, max_size=2),
)


@pytest.mark.ci
@settings(max_examples=8)
@given(
    scenes=st.lists(SCENE, min_size=8, max_size=12),
    device=st.sampled_from(["", "cuda", "npu"]),
    has_graphs=st.sampled_from(["", "plain", "subclass", "frozen"]),
)
@in_own_process
def test_the_status_tells_what_the_worker_does(scenes, device, has_graphs):
    hooks = WorkerHooks()
    plain = [(it.groups, it.pending, it.unrecorded, PLACES[it.place], it.phase, it.errors) for it in scenes]
    setup = f"use({device!r}, {has_graphs!r})" if device else ""
    script = Script(f"{TRAINING}scenes = {plain}\n{setup}{SCENES}", hooks.environment(3))
    had_groups = was_asynchronous = False
    for number, scene in enumerate(scenes):
        _observe(hooks, script, f"first{number}", 3)
        status = _observe(hooks, script, f"second{number}", 3)
        is_asynchronous = any(backend != "gloo" for backend, _ in scene.groups)
        had_groups, was_asynchronous = had_groups or bool(scene.groups), was_asynchronous or is_asynchronous
        unrecorded, backends = {*scene.unrecorded, "xccl"}, {backend for backend, _ in scene.groups}
        recorded = [(count, count - scene.pending) for name, count in scene.groups if name not in unrecorded]
        blind = tuple(sorted(backends & unrecorded - {"gloo"}))
        assert sorted(status.recorder or ()) == ([] if blind else sorted(recorded))
        assert status.recorder != ()
        status = status._replace(owes_answer=False, is_silent=False)
        assert status._replace(position="", recorder=None, handlers=None) == WorkerStatus(
            unrecorded=blind,
            errors=tuple(f"{kind}: {number}" for kind in scene.errors),
            has_runtime_error=any(issubclass(getattr(builtins, kind), RuntimeError) for kind in scene.errors),
            uses_torch=True,
            collectives={str(name): count for name, (_, count) in enumerate(scene.groups)},
            has_left_groups=had_groups and not scene.groups,
            is_asynchronous=is_asynchronous,
            has_left=was_asynchronous and (scene.place == "destroy" or not scene.groups),
            has_graphs=bool(device and has_graphs),
            is_in_collective=scene.place in ("collective", "destroy"),
            is_in_backward=scene.place in ("collective", "destroy", "backward"),
            in_long_phase=bool(scene.phase),
            is_saving=scene.phase == "saving" or scene.place.startswith("save"),
            device=device,
        )


@pytest.mark.ci
@pytest.mark.parametrize("collectives", [10, 11])
@in_own_process
def test_an_exception_no_longer_counts_once_the_script_trains_in_its_block(collectives):
    hooks = WorkerHooks()
    block = f"stand('before'); join([('gloo', {50 + collectives})]); stand('after')"
    source = f"{TRAINING}join([('gloo', 50)])\ntry: fail(['OSError'], 1)\nexcept OSError: {block}"
    script = Script(f"{source}\nimport gc; say(gc.isenabled())", hooks.environment(0))
    assert _observe(hooks, script, "before").errors == ("OSError: 1",)
    assert bool(_observe(hooks, script, "after").errors) == (collectives <= 10)
    assert script.read_line() == "True"


CALLS = {
    "native.allreduce(*wait)": "never",
    "native.barrier([reader], [], [] if native else None)": "never",
    "native.send([reader], list(), list())": "never",
    "native.ProcessGroupGloo(wait[0], (), ())": "never",
    "native.recv(wait[0], (), ())": "always",
    "native.gather([], (), (), 0) and native.item(*wait)": "always",
    "native.run_backward(*wait)": "always",
    "model = Model(); native.run_backward(*wait)": "with old groups",
    "call_in('/torch/_ops.py', '__call__')": "with old groups",
    "call_in('/torch/distributed/distributed_c10d.py', '_new_process_group_helper')": "never",
    "call_in('/torch/distributed/distributed_c10d.py', 'all_reduce')": "always",
}
"""A statement in which a thread blocks, and when the flight recorder may be read meanwhile."""
BLOCKED_THREAD = """
import select, threading
class Native:
    def __getattr__(self, name): return select.select
class Model: pass
def call_in(file, function):
    exec(compile(f"def {function}(): native.wait(*wait)\\n{function}()", file, "exec"), dict(globals()))
def is_blocked(thread):
    return open(f"/proc/self/task/{thread.native_id}/syscall").read().split()[1:2] == [hex(reader + 1)]
module("torch.nn.parallel.distributed", DistributedDataParallel=Model)
native, (reader, _) = Native(), os.pipe()
wait = [reader], (), ()
join([("nccl", 20), ("nccl", 20)]), stand("start")
(thread := threading.Thread(target=exec, args=[CALL, dict(globals())], daemon=True)).start()
while not is_blocked(thread):
    time.sleep(0.01)
for label, count in ("old", 20), ("new", 0):
    join([("nccl", 20), ("nccl", count)]), stand(f"before {label}"), stand(label)
"""


@pytest.mark.ci
@pytest.mark.parametrize("call", [*CALLS])
@in_own_process
def test_the_recorder_is_not_read_while_a_thread_may_add_a_group_to_it(call):
    hooks = WorkerHooks()
    script = Script(f"{TRAINING}CALL = {call!r}{BLOCKED_THREAD}", hooks.environment(0))
    statuses = {it: _observe(hooks, script, it) for it in ("start", "before old", "old", "before new", "new")}
    read = [label for label in ("old", "new") if statuses[label].recorder is not None]
    assert read == {"never": [], "with old groups": ["old"], "always": ["old", "new"]}[CALLS[call]]


RACING = """
import functools, operator
state = [0]
steps = [functools.partial(*it) for it in [(state.insert, 0, 1), (time.sleep, 0), (state.pop, 0)]]
native = types.SimpleNamespace(allreduce=list)
text = '{{"pg_status": {{"0": {{"last_enqueued_collective": {0[0]}, "last_completed_collective": 1}}}}}}'
join([("nccl", 20)])
module("torch._C._distributed_c10d", _dump_nccl_trace_json=functools.partial(text.format, state))
sys.setswitchinterval(1e-6)
say()
while True:
    native.allreduce(map(operator.methodcaller("__call__"), steps))
    time.sleep(0)
"""


@pytest.mark.ci
@in_own_process
def test_no_collective_begins_between_the_look_at_the_threads_and_the_read_of_the_recorder():
    """This recorder shows 1 as enqueued only while the script is inside a native call that releases the GIL."""
    hooks, recorders = WorkerHooks(), []
    script = Script(f"{TRAINING}{RACING}", hooks.environment(0))
    script.read_line()
    while len(recorders) < 200:
        recorders += filter(None, [hooks.read_status()[0].recorder])
    assert set(recorders) == {((0, 1),)}


@pytest.mark.ci
@pytest.mark.parametrize(("version", "unrecorded"), [(None, ()), ("6.4.1", ()), ("7.2.0", ("nccl",))])
@in_own_process
def test_the_recorder_is_not_read_on_a_rocm_that_also_dumps_the_communicators(version, unrecorded):
    hooks = WorkerHooks()
    source = f"{TRAINING}module('torch.version', hip={version!r}); join([('nccl', 20)]); stand('step')"
    assert _observe(hooks, Script(source, hooks.environment(0)), "step").unrecorded == unrecorded


STEPS = """
import threading, weakref
class Activation: pass
class Slow(Exception):
    def __str__(self): time.sleep(0.001); return "slow"
class Releasing(Group):
    def __init__(self): super().__init__("gloo", 0); self._get_sequence_number_for_group = lambda: time.sleep(0) or 1
def forward(fails):
    activation = Activation()
    living.add(activation)
    time.sleep(0)
    if fails:
        raise Slow
def train():
    while not os.path.exists("enough"):
        for fails in False, True:
            try:
                forward(fails)
            except Slow:
                time.sleep(0)
            outlived.extend(map(id, living))
living, outlived = weakref.WeakSet(), []
module("torch.distributed.distributed_c10d", _world=types.SimpleNamespace(pg_names={Releasing(): 0}))
sys.setswitchinterval(1e-6)
say()
if IN_THREAD:
    (thread := threading.Thread(target=train)).start(), thread.join()
else:
    train()
say(len(outlived))
"""


@pytest.mark.ci
@pytest.mark.parametrize("in_thread", [False, True])
@in_own_process
def test_no_object_outlives_its_step_because_of_a_question(in_thread):
    """Python switches threads as often as it can, and each call of the hook into the script releases the GIL."""
    hooks = WorkerHooks()
    script = Script(f"{TRAINING}IN_THREAD = {in_thread}{STEPS}", hooks.environment(0))
    script.read_line()
    for _ in range(300):
        assert not hooks.read_status()[0].is_unreadable
    write_file("enough", "")
    assert script.read_line() == "0"


@pytest.mark.ci
@in_own_process
def test_a_native_handler_is_not_the_scripts():
    hooks = WorkerHooks()
    handlers = "import faulthandler, signal; faulthandler.register(15); signal.signal(10, print)"
    script = Script(f"{TRAINING}{handlers}; stand('step')", hooks.environment(0))
    assert {10, 15} & set(_observe(hooks, script, "step").handlers) == {10}


ENDINGS = {
    "pass": (),
    "sys.exit(3)": (),
    "raise KeyError": ("KeyError",),
    "raise ValueError('\\xe4\\n' * 1000)": (("ValueError: " + "\xe4\n" * 1000)[:1000],),
    "raise NotImplementedError('b') from OSError('a')": ("NotImplementedError: b", "OSError: a"),
    "raise OSError('a') from StopIteration()": ("OSError: a",),
    "import code; code.InteractiveInterpreter().runsource('1 / 0')": (),
    "os.execv(sys.executable, [sys.executable, '-c', 'raise KeyError'])": ("KeyError",),
    "os.execve(sys.executable, [sys.executable, '-c', 'raise KeyError'], dict(os.environb))": ("KeyError",),
}
"""The last statement of a script, and the errors that its agent must know of afterwards."""


@pytest.mark.ci
@pytest.mark.parametrize("ending", [*ENDINGS])
@in_own_process
def test_the_last_status_tells_how_the_script_has_ended(ending):
    hooks = WorkerHooks()
    script = Script(ending, hooks.environment(0))
    script.process.wait()
    await_that(lambda: not hooks.receive())
    status, errors = hooks.read_status()[0], ENDINGS[ending]
    assert (status.errors, status.is_uncaught, status.is_exiting) == (errors, bool(errors), True)
    assert status.has_runtime_error == ("NotImplementedError" in ending)
    assert not status.uses_torch
    assert not status.has_left_groups
    assert (hooks.pids(), hooks.pid_of(0), hooks.descriptors()) == ({script.pid}, None, [])


@pytest.mark.ci
@pytest.mark.parametrize("exits", [False, True])
@in_own_process
def test_only_the_worker_itself_tells_of_its_exit_and_does_so_unasked(exits):
    """A fork has exited before. The worker's interpreter may take long to end after its exit handlers."""
    hooks = WorkerHooks()
    fork = "import atexit\nos.fork() or sys.exit()\nos.wait()\n"
    script = Script(f"{fork}{exits} and atexit._run_exitfuncs()\npause()", hooks.environment(0))
    script.read_line()
    assert hooks.read_status()[0].is_exiting == exits
    assert hooks.pid_of(0) == script.pid
    assert not read_log()


@pytest.mark.ci
@pytest.mark.parametrize("backend", ["gloo", "hccl"])
@in_own_process
def test_a_worker_tells_that_it_leaves_before_the_exit_handler_of_its_backend(backend):
    hooks = WorkerHooks()
    source = f"{TRAINING}import atexit; atexit.register(stand, 'exit'); join([({backend!r}, 20)]); stand('step')"
    script = Script(source, hooks.environment(0))
    assert not _observe(hooks, script, "step").has_left
    assert _observe(hooks, script, "exit").has_left == (backend != "gloo")
    script.process.wait()
    assert not read_log()


@pytest.mark.ci
@pytest.mark.parametrize("fails", [False, True])
@in_own_process
def test_the_error_of_a_function_is_known_although_pytorch_catches_it(fails):
    hooks, (reader, writer) = WorkerHooks(), os.pipe()

    def act_as_pytorch() -> None:
        os.environ.update(hooks.environment(0))
        with suppress(ValueError):
            HookedFunction(int)("x" if fails else "1")
        os.write(writer, b".")
        os.read(os.pipe()[0], 1)

    fork(lambda _: act_as_pytorch())
    os.read(reader, 1)
    await_that(lambda: hooks.read_status()[0].position)
    assert hooks.read_status()[0].is_uncaught == fails


@pytest.mark.ci
@pytest.mark.parametrize("chosen", [frozenset({1}), frozenset({0, 1})])
@in_own_process
def test_the_stacks_of_the_chosen_workers_are_read_even_if_they_are_stopped(chosen):
    hooks, scripts = WorkerHooks(), []
    for local_rank in range(2):
        source = f"def stuck_{local_rank}(): say(); os.kill(os.getpid(), 19); time.sleep(300)\nstuck_{local_rank}()"
        scripts.append(Script(source, hooks.environment(local_rank)))
        scripts[-1].read_line()
        await_that(partial(_is_stopped, scripts[-1].pid))
    stacks: dict[int, str] = hooks.read_stacks(chosen)
    while not all(f"in stuck_{rank}" in stacks.get(rank, "") for rank in chosen):
        stacks = hooks.read_stacks(chosen)
    assert stacks.keys() == chosen
    assert [_is_stopped(it.pid) for it in scripts] == [rank not in chosen for rank in range(2)]


def _is_stopped(pid: int) -> bool:
    return "T (stopped)" in read_file(f"/proc/{pid}/status")


def _connect(hooks: WorkerHooks) -> socket.socket:
    """Return the worker's end of a hook of local rank 0."""
    connection = socket.socket(socket.AF_UNIX)
    connection.connect("\0" + hooks.environment(0)[HOOK_VARIABLE].split()[0])
    connection.sendall(b"0\n")
    return connection


LINES = ["{'device': 'npu'}", "{'is_exiting': True}", "None", "!{'is_saving': True}", "{torn", '{"new": 1}', "Thread 1"]


@settings(max_examples=40)
@given(lines=st.lists(st.sampled_from(LINES), max_size=5), chunk_bytes=st.sampled_from([3, 100]))
def test_the_agent_keeps_the_last_answer_however_the_lines_arrive(lines, chunk_bytes):
    expected = WorkerStatus()
    with closing(WorkerHooks()) as hooks, _connect(hooks) as connection:
        assert hooks.receive()
        for line in lines:
            data = f"{line}\n".encode()
            for start in range(0, len(data), chunk_bytes):
                connection.sendall(data[start : start + chunk_bytes])
                assert hooks.receive()
            if line == "None":
                expected = expected._replace(is_unreadable=True)
            elif line.startswith("!"):
                expected = expected._replace(is_saving=True)
            elif line.startswith("{'") and not expected.is_exiting:
                expected = WorkerStatus(**ast.literal_eval(line))
        assert not hooks.receive()
        connection.close()
        assert hooks.read_status() == {0: expected._replace(is_exiting=True)}


@settings(max_examples=20)
@given(programs=st.lists(st.tuples(st.booleans(), st.booleans()), min_size=1, max_size=2))
def test_the_program_that_communicates_counts_or_else_the_latest(programs):
    """A wrapper script runs these programs. Each one may have collectives, and may have ended."""
    with closing(WorkerHooks()) as hooks:
        connections = [_connect(hooks) for _ in programs]
        for number, (communicates, _) in enumerate(programs):
            answer = {"position": str(number), "collectives": {"0": 1} if communicates else {}, "is_exiting": True}
            connections[number].sendall(f"{answer}\n".encode())
            if programs[number][1]:
                connections[number].close()
        active = [number for number, it in enumerate(programs) if it == (True, False)]
        assert hooks.read_status()[0].position == str(max(active or range(len(programs))))
        for connection in connections:
            connection.close()


@pytest.mark.ci
@pytest.mark.parametrize("late_answer", ["{'device': 'npu'}", "None"])
@in_own_process
def test_a_worker_that_does_not_answer_is_asked_once_and_counts_as_silent(late_answer):
    hooks = WorkerHooks()
    connection = _connect(hooks)
    assert hooks.read_status()[0].owes_answer
    await_that(lambda: hooks.read_status()[0].is_silent)
    assert len(connection.recv(100)) == 1
    connection.sendall(f"{late_answer}\n".encode())
    status = hooks.read_status()[0]
    assert status.is_unreadable or status.device
    assert len(connection.recv(100)) == 1
