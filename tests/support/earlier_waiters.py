"""In stored traces, a node that waits behind a round on etcd's v2 API may not watch its own key."""

from rallypoint.model.etcd.participant import watched_keys


def watched_keys_without_the_waiters_own(*arguments):
    return tuple(key for key in watched_keys(*arguments) if "/waiter_" not in key)
