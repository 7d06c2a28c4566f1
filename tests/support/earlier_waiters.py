"""Until 0.3.6, a node that waited behind a round on etcd's v2 API did not watch its own key."""

from rallypoint.model.etcd.participant import watched_keys


def watched_keys_of_earlier_releases(*arguments):
    return tuple(key for key in watched_keys(*arguments) if "/waiter_" not in key)
