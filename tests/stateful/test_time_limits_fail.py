"""The scripts for the time limits fail if the nodes do not keep an option, or have a planted bug."""

import math

import pytest
from planted_machines import plant_in_nodes
from time_limits import DYNAMIC, ETCD, ETCD3, SCRIPTS

from rallypoint.testing.handlers.recorder import Recorder

pytestmark = pytest.mark.ci


@pytest.mark.parametrize(
    ("script", "backend", "option", "too_short", "too_long"),
    [
        ("last_call", ETCD3, "last_call_timeout", 4.5, 7),
        ("join_timeout", ETCD, "join_timeout", 11, 14),
        ("ttls_of_a_forming_round", ETCD, "setup_ttl", 4, 7),
        ("long_absence", ETCD3, "keep_alive_ttl", 4, 20),
        ("questions_during_an_outage", ETCD, "join_timeout", 9, 24),
        ("close_timeout", DYNAMIC, "close_timeout", 4, 20),
        ("read_timeout", "create_backend", "read_timeout", 3, 7),
    ],
)
def test_a_limit_is_tried_from_both_sides(monkeypatch, script, backend, option, too_short, too_long):
    configure = Recorder._configure
    for seconds in too_short, too_long:

        def configure_wrongly(*arguments, seconds=seconds):
            config = configure(*arguments)
            return config._replace(parameters={**config.parameters, option: str(seconds)})

        monkeypatch.setattr(Recorder, "_configure", configure_wrongly)
        with pytest.raises(AssertionError):
            SCRIPTS[script, backend](backend)


def renew_the_first_lease(renew, leases, *arguments):
    leases._renewals = 0
    return renew(leases, *arguments)


def never_be_away(remember, client, *arguments):
    client._observer = client._observer._replace(read_at=math.inf)
    return remember(client, *arguments)


@pytest.mark.parametrize(
    ("script", "backend", "bug"),
    [
        ("brief_absence", ETCD3, ("core.leases:LeaseKeeper", "_renew", lambda renew, *given: 2.7 * renew(*given))),
        ("lost_message", ETCD, ("core.leases:LeaseKeeper", "_renew", lambda renew, *given: renew(*given) or 99)),
        ("outage_of_all_nodes", DYNAMIC, ("dynamic.client:StateClient", "_remember_state", never_be_away)),
        ("round_that_lasts_for_hours", ETCD3, ("etcd3.leases:RoundLeases", "renew", renew_the_first_lease)),
    ],
)
def test_a_planted_bug_is_found(monkeypatch, script, backend, bug):
    plant_in_nodes(monkeypatch, *bug)
    with pytest.raises(AssertionError, match=r"the run is|the members count|has lost a key"):
        SCRIPTS[script, backend](backend)
