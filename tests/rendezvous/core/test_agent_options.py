"""A handler without our agent says which of its options it cannot obey."""

import pytest


@pytest.mark.parametrize("api", ["v2"])
@pytest.mark.parametrize(
    "options", [{}, {"node_unit": 1, "preload": "off"}, {"node_unit": 2}, {"hang_timeout": 5, "keep_workers": "on"}]
)
def test_a_handler_warns_once_of_the_options_that_only_our_agent_obeys(make, options, caplog):
    handler = make(1, 1, **options)
    for _ in range(2):
        assert handler.next_rendezvous().world_size == 1
    warnings = [line for line in caplog.messages if "rallypoint's agent" in line]
    assert len(warnings) == (bool(options) and "preload" not in options)
    assert all(name in line for name in options for line in warnings)
