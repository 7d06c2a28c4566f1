------------------------- MODULE RendezvousVariants -------------------------
(**************************************************************************************************)
(* What a node does without one of the rules of Rendezvous. A cfg file puts one of these          *)
(* operators, or one of PyTorch's, in the place of a rule, as in `Leaving <- Lapsing`, and a      *)
(* property then fails. [variants] in manifest.toml lists the replacements.                       *)
(**************************************************************************************************)
EXTENDS RendezvousPyTorch

Nothing(x) == None
Anybody(x) == TRUE
Nobody(x) == FALSE
Anyhow(x, d) == TRUE
Never == FALSE

\* Each joins and confirms for itself: a leader needs the next three hardenings.
ToMkdir(x) == Phase(x, "mkdir")
ToPublish(x) == IF IsTheirs(x) THEN StartOver(x) ELSE Phase(x, "publish")
OpenedEmpty(x) == Joinable(x.version, Bounds(x))
Itself(x, d) == <<KeepAliveKey(x, x.version)>>
LeaderlessWant(x) == IF IsTheirs(x) \/ x.pc \in {"mkdir", "keep_alive"} THEN TheirWant(x) ELSE Ours!Want(x)
ConfirmAndRenew(x) == Dispatch([x EXCEPT !.lease = KeepAliveKey(x, x.version)], store'.doc, {})

\* idempotent_confirm
ConfirmAtOnce(x, d) == "confirm"
RemembersConfirming(x, d) == x.pc \in {"confirm", "wait_final"}

\* early_lease
JoinAtOnce(x, d, missing) == "join"
LeaseFirst(x, d) == "keep_alive"
RankByOwner(x, d) == RankOf(d, x.id)

\* owned_slots
JoinAndRemember(x) == OnSwap([x EXCEPT !.rank = x.seen.size])
RememberedRank(x, d) == IF x.version = d.version THEN x.rank ELSE -1

\* counted_once
AnnounceAtOnce(x) == "announce"

\* leave_at_once
Lapsing(x, pc, otherwise) == Idle(x, otherwise)

\* tireless_leases
StopsRenewing(x) == [EitherCutOff(x) EXCEPT !.lease = None]

\* address_watched
FatalDeadline(x) == IF x.pc = "await_address" THEN TheirTimedOut(x) ELSE EitherTimedOut(x)

\* closing_always_closes
CannotClose(x) == [x EXCEPT !.pc = "fatal"]

\* keep_alive_created
PlainRegistration(x) == OfKey("put", KeepAliveKey(x, x.version))

\* unique_placeholders
Unaware(x) == x

\* rank_recovered
NoRank(x) == -1
=============================================================================
