"""Makes PyTorch's launcher create a ``RallypointAgent`` for our handlers, and its own agent for all others."""

from __future__ import annotations

import logging
from functools import partial
from typing import Any, ClassVar

from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.launcher import api as launcher

from rallypoint.impl.agent.patches import find_foreign_methods
from rallypoint.impl.core.handler import Handler

logger = logging.getLogger(__name__)


class AgentSelector(LocalElasticAgent):
    """Stands for ``LocalElasticAgent`` in PyTorch's launcher, and creates our agent for our handlers only.

    Our agent would skip or break a patch of PyTorch's, so a patched agent runs as it is. Our agent derives from this
    class, so that whatever a program sets on the launcher's class reaches it.
    """

    our_agent: ClassVar[type[AgentSelector]]

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        is_ours = cls is AgentSelector and isinstance((args[0] if args else kwargs["spec"]).rdzv_handler, Handler)
        if is_ours and (methods := find_foreign_methods(cls)):
            _warn_of_other_agent(f"another package has patched {', '.join(methods)}, and that agent runs in our place")
            is_ours = False
        return super().__new__(cls.our_agent if is_ours else cls)


def install_agent(agent: type[AgentSelector]) -> None:
    """Make PyTorch's launcher choose this agent for our handlers. It creates the handler first, which calls this.

    With another agent class in the launcher, the handler works alone.
    """
    AgentSelector.our_agent = agent
    current = vars(launcher).get("LocalElasticAgent")
    kind = current.func if isinstance(current, partial) else current
    if kind is LocalElasticAgent:
        selector = partial(AgentSelector, **current.keywords) if isinstance(current, partial) else AgentSelector
        vars(launcher)["LocalElasticAgent"] = selector
    elif not (kind is AgentSelector or (isinstance(kind, type) and issubclass(kind, agent))):
        _warn_of_other_agent("PyTorch's launcher has been given an agent that is not a RallypointAgent")


def _warn_of_other_agent(reason: str) -> None:
    logger.warning(
        "%s, so a lost node may cost a restart or fail the job. Only rallypoint's rendezvous is used: ranks may "
        "change, workers are neither watched nor fenced, and the options preload, hang_timeout, health_command, "
        "keep_workers, fatal_exit_codes, no_retry_exit_code, node_unit and outage_timeout have no effect",
        reason,
    )
