"""A PyTorch that lacks one of the private names is refused before the node contacts its store."""

import inspect
import re
from pathlib import Path
from unittest import mock

import pytest
from torch.distributed.elastic.agent.server import api
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.rendezvous import RendezvousParameters
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

from rallypoint.impl.agent import elastic_agent, torchrun
from rallypoint.impl.agent.patches import find_foreign_methods
from rallypoint.impl.agent.private_names import AGENT, PRIVATE_NAMES
from rallypoint.model.errors import UnusableError


def create_handler(**config):
    with mock.patch.object(torchrun, "_create") as create:
        create.return_value.get_backend.return_value = "rallypoint-c10d"
        get_rendezvous_handler(RendezvousParameters("rallypoint-c10d", "127.0.0.1:0", "job", 1, 1, **config))
    create.assert_called_once()


def remove(private, monkeypatch):
    owner = private.find_owner()
    for holder in owner.__mro__ if isinstance(owner, type) else (owner, type(owner)):
        if private.name in vars(holder):
            monkeypatch.delattr(holder, private.name)
        for method in filter(inspect.isfunction, vars(holder).values()) if private.is_field else ():
            code = inspect.unwrap(method).__code__
            names = tuple("renamed" if name == private.name else name for name in code.co_names)
            monkeypatch.setattr(inspect.unwrap(method), "__code__", code.replace(co_names=names))


@pytest.mark.parametrize("private", PRIVATE_NAMES, ids=lambda private: private.name)
def test_a_missing_name_is_one_error_at_the_start(private, monkeypatch):
    options = {"preload": "true", "keep_workers": "true"}
    create_handler(**options)
    remove(private, monkeypatch)
    with pytest.raises(UnusableError, match=rf"on torch \S+ \(it lacks or has changed {private}\): install") as raised:
        create_handler(**options)
    remedy = dict(re.findall(r"(\w+)=(false)", str(raised.value)))
    assert bool(remedy) == bool(private.option)
    if remedy:
        create_handler(**{**options, **remedy})


def test_all_changes_are_named_together(monkeypatch):
    monkeypatch.setattr(LocalElasticAgent, "_start_workers", lambda self, group, another: None)
    monkeypatch.delattr("torch.distributed.distributed_c10d._world")
    with pytest.raises(UnusableError, match=r"LocalElasticAgent\._start_workers, _world\.pg_names\): .* lists$"):
        create_handler()


def test_the_list_of_private_names_is_complete():
    source = inspect.getsource(api.SimpleElasticAgent) + inspect.getsource(LocalElasticAgent)
    theirs = set(re.findall(r"self\.(_\w+)", source)) - {"_in_exit_barrier"}  # We only write it.
    ours = set(re.findall(r"(?:self\.|def )(_[a-z]\w+)", inspect.getsource(elastic_agent.RallypointAgent)))
    assert ours & theirs == {private.name for private in PRIVATE_NAMES if private.owner == AGENT}
    assert elastic_agent.EXIT_BARRIER_KEY == api._TERMINAL_STATE_SYNC_ID
    sources = {file: file.read_text() for file in Path(torchrun.__file__).parent.rglob("*.py")}
    users = {file.name for file, text in sources.items() if "elastic.agent" in text}
    assert users == {"elastic_agent.py", "mistakes.py", "private_names.py", "selection.py"}
    imports = " ".join(re.findall(r"from torch\S* import (\([^)]*|.*)", "".join(sources.values())))
    assert set(re.findall(r"\b_\w+", imports)) <= {private.name for private in PRIVATE_NAMES}


def test_no_method_of_pytorchs_own_agent_is_taken_for_a_patch():
    assert find_foreign_methods(LocalElasticAgent) == []


def test_a_proxy_that_passes_for_pytorchs_function_is_a_patch(monkeypatch):
    """The wrappers of the package wrapt are of this kind."""
    original = api.SimpleElasticAgent._invoke_run

    class Proxy:
        def __getattribute__(self, name):
            return getattr(original, name)

        def __call__(self, *arguments):
            return original(*arguments)

    monkeypatch.setattr(api.SimpleElasticAgent, "_invoke_run", Proxy())
    assert find_foreign_methods(LocalElasticAgent) == ["SimpleElasticAgent._invoke_run"]
