"""The socket by which a node's neighbour sees that it lives."""

from contextlib import closing

from rallypoint.impl.agent.job.liveness import LivenessSocket, is_port_free


def test_a_node_without_a_free_port_announces_none():
    with closing(LivenessSocket([0])) as first, closing(LivenessSocket([first.port])) as second:
        assert (second.port, second.listener) == (0, None)
        assert not is_port_free(first.port)
