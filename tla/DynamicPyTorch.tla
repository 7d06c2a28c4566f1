--------------------------- MODULE DynamicPyTorch ---------------------------
(**************************************************************************************************)
(* PyTorch's own handler for the dynamic rendezvous. The nodes in the slots Theirs run it, on the *)
(* same document and with the same agent and faults as ours.                                      *)
(*                                                                                                *)
(* The handler runs operations: "exit", "join", "close", and "late", which is a join that has     *)
(* timed out. Each operation reads the document, removes the nodes that seem dead, changes its    *)
(* copy, and writes that back by compare-and-set. A node's field `then` is its operation. Its pc  *)
(* is the change that it is about to write, or what it waits for.                                 *)
(**************************************************************************************************)
EXTENDS Dynamic

CONSTANT
    Sharing     \* TORCH_DISABLE_SHARE_RDZV_TCP_STORE is not set: a node keeps the first address that it gets

\* The handler removes nodes as ours does, but records no size.
PlainWithout(x, d, gone) ==
    LET after == Without(d, gone, MinOf(x.id)) IN IF d.size > 0 THEN after ELSE [after EXCEPT !.size = 0]

Sanitized(x, v) == PlainWithout(x, v.document, v.lost)

Begun(id, operation) == [At(id, "sync", NoView) EXCEPT !.then = operation]

\* An exception ends the agent, and PyTorch's launcher then closes the run for everybody.
Fail(x, why) == [Begun(x.id, "close") EXCEPT !.outcome = why]

\* The change that the operation asks for, "" for none, or what follows it.
Operation(x, d) ==
    IF x.then = "exit" THEN "remove"
    ELSE IF d.closed THEN "closed"
    ELSE IF x.then = "close" THEN "close"
    ELSE IF x.id \in d.spares THEN (IF Count(d) = MaxOf(x.id) THEN "" ELSE "unspare")
    ELSE IF x.id \in Inside(d) THEN (IF d.complete THEN "member" ELSE IF x.then = "late" THEN "remove" ELSE "")
    ELSE IF x.then = "late" THEN (IF x.id \in d.waiting THEN "unask" ELSE "timed_out")
    ELSE IF ~d.complete THEN "add"
    ELSE IF x.id \in d.waiting THEN ""
    ELSE IF Count(d) < MaxOf(x.id) THEN "ask"
    ELSE "spare"

Changed(x, d) ==
    CASE x.pc = "add" -> IF Count(d) + 1 = MaxOf(x.id) THEN Completed(Joined(d, x.id), 0) ELSE Joined(d, x.id)
      [] x.pc = "ask" -> Asked(d, x.id)
      [] x.pc = "spare" -> Spared(d, {x.id})
      [] x.pc \in {"remove", "unask", "unspare"} -> PlainWithout(x, d, {x.id})
      [] x.pc = "complete" -> Completed(d, 0)
      [] x.pc = "close" -> Closed(d, "")
      [] x.pc = "keep" -> d     \* with its heartbeat it writes that others are dead

Boot(x) ==
    IF Sharing /\ x.address # None /\ (x.rank = 0 => x.address[1] = x.id) THEN [x EXCEPT !.pc = "member"]
    ELSE [x EXCEPT !.pc = IF x.rank = 0 THEN "publish" ELSE "find", !.address = None]

Decide(node, v) ==
    LET d == Sanitized(node, v)
        x == [node EXCEPT !.seen = v, !.then = IF @ = "exit" /\ node.id \notin Inside(d) THEN "join" ELSE @]
        asked == Operation(x, d)
    IN  CASE asked = "member" -> Boot([Placed(x, d) EXCEPT !.seen = NoView, !.then = ""])
          [] asked = "timed_out" -> Fail(x, "timed_out")
          [] asked = "closed" -> At(x.id, IF x.outcome = "" THEN "closed" ELSE x.outcome, NoView)
          [] asked = "" -> [x EXCEPT !.pc = IF d # v.document /\ x.id \in d.beating THEN "keep" ELSE "sync"]
          [] asked = "unspare" -> [x EXCEPT !.pc = asked, !.then = "join"]
          [] OTHER -> [x EXCEPT !.pc = asked]

-----------------------------------------------------------------------------
(* Each MixedX replaces X of Dynamic in the cfg.  Ours!X is X as it stands there. *)

Ours == INSTANCE Dynamic

MixedFresh(id) == IF IsPlain(id) THEN Begun(id, "exit") ELSE Ours!Fresh(id)

MixedWant(x) ==
    IF ~IsPlain(x.id) THEN Ours!Want(x)
    ELSE CASE x.pc = "sync" -> Await(x.seen)
           [] x.pc = "find" -> [what |-> "find", round |-> x.version, seen |-> NoView]
           [] x.pc = "publish" -> [what |-> "publish", round |-> x.version, address |-> x.address]
           [] OTHER -> Swap(x.seen.document, Changed(x, Sanitized(x, x.seen)))

MixedStep(x, reply) ==
    IF ~IsPlain(x.id) THEN Ours!Step(x, reply)
    ELSE CASE x.pc = "find" -> [x EXCEPT !.pc = "member", !.address = reply.address]
           [] x.pc = "publish" -> [x EXCEPT !.pc = "member"]
           [] OTHER -> Decide(x, reply.view)

MixedOwnsLastCall(x) ==
    IF ~IsPlain(x.id) THEN Ours!OwnsLastCall(x)
    ELSE x.pc \in {"sync", "keep"} /\ x.then = "join" /\ InLastCall(x, Sanitized(x, x.seen))

MixedIsLeaving(x) == IF IsPlain(x.id) THEN x.then \in {"late", "close"} ELSE Ours!IsLeaving(x)

\* The time to join is over, or that of a wait for a key of the round's store.
MixedDeadline(x) ==
    IF ~IsPlain(x.id) THEN Ours!Deadline(x)
    ELSE IF x.pc = "member" \/ MixedIsLeaving(x) THEN x
    ELSE IF x.version >= 0 THEN Fail(x, "failed")
    ELSE [x EXCEPT !.pc = "sync", !.seen = NoView, !.then = "late"]

MixedReenter(x) == IF IsPlain(x.id) THEN [Begun(x.id, "exit") EXCEPT !.address = x.address] ELSE Ours!Reenter(x)

MixedStartClosing(x, outcome) == IF IsPlain(x.id) THEN Begun(x.id, "close") ELSE Ours!StartClosing(x, outcome)

\* Only who waits calls a member back to meet again, room or not.
MixedStanding(x, v) == IF IsPlain(x.id) THEN Cardinality(Sanitized(x, v).waiting) ELSE Ours!MembershipStatus(x, v)

MixedUpkeep(x, v) ==
    IF ~IsPlain(x.id) THEN Ours!Upkeep(x, v)
    ELSE IF x.id \in Sanitized(x, v).beating THEN Sanitized(x, v) ELSE v.document

Sync(i) == i \in Theirs /\ w[i].pc = "sync" /\ Perform(i)
GetAddress(i) == i \in Theirs /\ w[i].pc = "find" /\ Perform(i)
SetAddress(i) == i \in Theirs /\ w[i].pc = "publish" /\ Perform(i)
Write(i) == i \in Theirs /\ w[i].pc \notin Returned \cup {"sync", "find", "publish"} /\ Perform(i)

MixedPlainRequest(i) == Sync(i) \/ Write(i) \/ GetAddress(i) \/ SetAddress(i)

\* Where nothing else happens any more, the wait of a plain node times out.  A spare waits for ever.
TimesOut(i, ttls) ==
    /\ i \in Theirs /\ ~IsOff(i) /\ w[i].id \notin store.document.spares
    /\ Quiet
    /\ (store.document.round > 0 => ttls) => ~\E j \in Slots : OwnsLastCall(w[j]) \/ (j \notin Theirs /\ AwaitsOthers(w[j]))
    /\ Free /\ GiveUp(i)

MixedCalm(i, ttls) ==
    Progress(i) \/ MeetAgain(i) \/ LastCallEnds(i, ttls) \/ OthersHaveStayed(i, ttls) \/ TimesOut(i, ttls)

-----------------------------------------------------------------------------
\* A healthy agent has ended by an exception.
SomebodyFails == \E i \in Theirs : "failed" \in {w[i].pc, w[i].outcome}

NobodyFails == (\E i \in Theirs : ~IsOff(i)) ~> ~SomebodyFails
=============================================================================
