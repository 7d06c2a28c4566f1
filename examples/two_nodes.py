"""Drive two nodes through the pure model of the etcd rendezvous, and print each request with its TLA+ action.

    python examples/two_nodes.py

It needs neither etcd nor torch. A real handler calls the same ``want`` and ``step``, and sends the requests to etcd.
The actions are defined in tla/Rendezvous.tla, and docs/verification/from_pytorch.md maps PyTorch's methods to them.
"""

from rallypoint.model.etcd import document, worker
from rallypoint.model.etcd import store as etcd

RULES = worker.Rules(min_workers=2, max_workers=2)


def describe_round(store: etcd.Store) -> str:
    text = store.value(worker.active_version_key(RULES))
    return "absent" if text is None else document.parse(text).status


def main() -> None:
    store = etcd.Store()
    nodes = {name: worker.fresh(RULES, name) for name in "AB"}
    print("Each line is one request to etcd. It fails if the key is absent, exists already, or has changed.")
    print(f"node  {'TLA+ action':13}{'request':25}{'reply':10}round")
    while joining := [node for node in nodes.values() if node.pc not in worker.ENDED]:
        for node in joining:
            request = worker.want(RULES, node)
            if not etcd.enabled(store, request):
                continue  # The node waits for a change that has not happened yet.
            store, reply = etcd.apply(store, request)
            nodes[node.id] = worker.step(RULES, node, reply)

            action = worker.TABLE[node.pc].action
            sent = f"{type(request).__name__} {request.key}"
            print(f"{node.id:6}{action:13}{sent:25}{type(reply).__name__:10}{describe_round(store)}")
    for node in nodes.values():
        print(f"{node.id} has rank {node.rank} of {node.world}")


if __name__ == "__main__":
    main()
