"""The few times that the promises depend on.

These numbers come from the manual, from the clauses and from etcd. None is imported from the code under test. Random
examples only demand that something happens within ``PATIENCE_S``, and tests/support/time_limits.py tries each limit.
"""

PATIENCE_S = {"simulated": 60.0, "real": 120.0}  # Whatever must happen at all has happened after this time.

# --- the manual's defaults, from docs/reference/options.md ---
JOIN_TIMEOUT_S = 600.0
READ_TIMEOUT_S = 60.0
CLOSE_TIMEOUT_S = 30.0
CLOSING_LIMIT_S = 10.0  # This takes the place of close_timeout on the backends that lack it.
STATE_TTL_S = 7200.0

# --- calls ---
JUST_BEFORE_S = 0.1  # The test stops so much before a limit to see that nothing has given up yet.
QUICK_S = 0.9  # A call that has taken longer may have given up on the store.
RETRY_S = 0.5  # A node tries a failed request again within this time, unless its limit would be over by then.
RETRY_LAG_S = 1.0  # A node has got over a failed request after this time.
HANG_LAG_S = 15.0  # A node gives up a silent watch after 10 s, and then a silent request after 5 s.
ATTEMPT_S = 5.0  # A client gives up a silent request after this time.
MAX_BURST, MAX_REQUESTS_PER_S = 100, 30  # More is a flood. A client that must poll does so five times a second.
OLD_STORE_LASTS_S = 400.0  # A round's store lasts for 600 s from its last renewal, and is renewed every 200 s.

# --- etcd ---
EARLY_EXPIRY_S = 0.5  # A key may vanish so much before its TTL is over.
LATE_EXPIRY_S = 0.8  # It may also stay for so much longer.
ELECTION_S = 1.0  # A new leader adds this to each lease.


def is_flood(requests: int, seconds: float) -> bool:
    return requests > MAX_BURST + MAX_REQUESTS_PER_S * seconds
