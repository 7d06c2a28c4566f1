"""The four verdicts that any check can give."""

HOLDS = "holds"
VIOLATED = "violated"
NOT_CHECKED = "not checked"
HARNESS_FAILED = "harness failed"
