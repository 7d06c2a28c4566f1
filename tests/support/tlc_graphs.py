"""TLC's state graph of one job."""

from rallypoint.tla.tools.tlc import state_graphs


def state_graph(job):
    """Return the job's result and its whole graph, which is None unless the verdict is ``holds``."""
    [(_, result, graph)] = state_graphs([job], 1)
    return result, graph
