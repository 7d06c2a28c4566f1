"""The notice by which the members of a job refuse a node that runs PyTorch's agent or an early one of ours.

No message tells such a node to leave, and after any error it closes the run for all. But it cannot close a run whose
state it cannot read. So the members put a notice in front of the stored state, for the rest of one round. This release
skips the notice, and every other reader raises an error. To the protocols, the refused node has simply crashed.
"""

NOTICE = "this node is refused, because the job uses node_unit: start it with the backend and release of the others\n"
