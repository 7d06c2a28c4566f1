"""How much later than its time limit something may happen, and how much earlier.

These numbers come from the manual, from the clauses and from etcd. None is imported from the code under test, so a
change of that code cannot move the limits against which it is checked.
"""

# --- the manual's defaults, from docs/reference/options.md ---
JOIN_TIMEOUT_S = 600.0
READ_TIMEOUT_S = 60.0
CLOSE_TIMEOUT_S = 30.0
CLOSING_LIMIT_S = 10.0  # This takes the place of close_timeout on the backends that lack it.
STATE_TTL_S = 7200.0

# --- a slow store, from "The heartbeat timeout" in docs/guides/jobs.md ---
SLACK_PER_REPLY = 6  # A node adds its slowest recent reply so many times to its short deadlines.
MAX_SLACK_S = 20.0
SLACK_LASTS_S = 30.0
SAFE_HEARTBEAT_TIMEOUT_S = 9.0  # With this one or more, a member has the time to turn away from a hanging endpoint.
USUAL_SLACK_S = 0.6  # Even without a fault, the simulator can delay a reply by 0.1 s.

# --- calls ---
JUST_BEFORE_S = 0.1  # The test stops so much before a limit to see that nothing has given up yet.
QUICK_S = 0.9  # A call that has taken longer may have given up on the store.
CALL_S = 15.0  # A call that waits for no other node ends within this time.
RETRY_S = 0.5  # A node tries a failed request again within this time, unless its limit would be over by then.
QUESTION_S = 2.0  # If the store is silent, num_nodes_waiting and is_closed return after this time.
WITHDRAWAL_S = 2.0  # A join that has timed out tries for so long to give up its place (H-TIME-LIMIT).
RETRY_LAG_S = 1.0  # A node has got over a failed request after this time.
HANG_LAG_S = 15.0  # A node gives up a silent watch after 10 s, and then a silent request after 5 s.
ATTEMPT_S = 5.0  # A client gives up a silent request after this time.
MAX_BURST, MAX_REQUESTS_PER_S = 100, 30  # More is a flood. A client that must poll does so five times a second.

# --- rounds ---
FORMING_S = 1.0  # Nodes that run freely complete a round within this time, once they may.
NEWS_S = 5.0  # After the end of a lease, every member knows of it within this time.
KEY_NEWS_S = 12.0  # A wait for a key ends within this time, once the key is set or the round is replaced.
RECOVERY_S = 30.0  # After the last fault, a job has a whole round again within this time.
OLD_STORE_LASTS_S = 400.0  # A round's store lasts for 600 s from its last renewal, and is renewed every 200 s.

# --- etcd ---
EARLY_EXPIRY_S = 0.5  # A key may vanish so much before its TTL is over.
LATE_EXPIRY_S = 0.8  # It may also stay for so much longer.
ELECTION_S = 1.0  # A new leader adds this to each lease.


def is_flood(requests: int, seconds: float) -> bool:
    return requests > MAX_BURST + MAX_REQUESTS_PER_S * seconds
