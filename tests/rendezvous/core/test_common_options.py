"""Options that PyTorch's backends accept work or warn on all of ours, and a typo stays an error."""

import pytest
from torch.distributed.elastic.rendezvous.utils import _parse_rendezvous_config

from rallypoint.impl.core.options import BACKENDS, parse_options

pytestmark = pytest.mark.parametrize("backend", BACKENDS)


def parse(text, backend):
    return parse_options({**_parse_rendezvous_config(text), "timeout": 900}, backend)


@pytest.mark.parametrize("text", ["join_timeout=5,rank=1", "'join-timeout=5,rank=1'", '"rank=1,join_timeout=5"'])
def test_options_are_accepted_with_quotes_hyphens_and_other_names(text, backend):
    options = parse(text, backend)
    assert (options.timeout, options.node_rank) == (5, 1)


def test_a_quoted_timeout_wins_over_the_one_that_torchrun_adds(backend):
    assert parse("'timeout=5'", backend).timeout == 5


def test_an_option_of_another_backend_warns(backend, caplog):
    parse("use_libuv=1,is_host=0,protocol=http", backend)
    assert [record.levelname for record in caplog.records if record.module == "options"] == ["WARNING"] * 2
    assert "use_libuv" in caplog.text


@pytest.mark.parametrize(
    ("text", "says"),
    [("jointimeout=1", "did you mean join_timeout"), ("ports=9-1", "a range such as"), ("rank=-1", "from 0 on")],
)
def test_an_invalid_option_is_an_error(text, says, backend):
    with pytest.raises(ValueError, match=says):
        parse(text, backend)
