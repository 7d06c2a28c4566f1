---------------------------- MODULE DynamicTrace ----------------------------
(***************************************************************************)
(* Are recorded runs behaviours of Dynamic?  As in RendezvousTrace, each   *)
(* step explains the next event, or is one that nobody recorded and that   *)
(* the next event proves: a store that has lost everything, a late write.  *)
(*                                                                         *)
(* The steps are made of Dynamic's operators, since its actions include    *)
(* the agent's, which no trace has.  Any node may have been paused, so a   *)
(* view may call any other one lost.  A closing has a slot of its own.     *)
(***************************************************************************)
EXTENDS DynamicBatch, Recorded

VARIABLES
    life,       \* how often the store has begun anew
    changes,    \* of the document since then
    late,       \* writes that may take effect unseen
    said        \* what was written into the stores of the rounds in this life

Me(e) == Addressed([w[e.slot] EXCEPT !.id = e.id])
Answered(e) == e.kind \in {"meet", "tend", "look", "told"}
Swaps(r) == r.what = "swap" /\ r.seen = store.document
Changes(r) == IF Swaps(r) THEN changes + 1 ELSE changes

\* The request as the store has seen it. An outdated swap that has left the document as it was is only a read.
Sent(e) == IF IsOutdated(e.ask, e.id, e.view) /\ e.view.document = e.ask.seen THEN Await(NoView) ELSE e.ask

\* A member that has asked how many wait.
Noticed(e) ==
    LET x == IF e.let_go THEN LetGo(Me(e)) ELSE Me(e)
    IN  IF x.pc = "member" /\ MayFinish(x, e.view.document) THEN [x EXCEPT !.pc = "closed"] ELSE x

\* The node on whose behalf a closing is.
Owner(e) ==
    LET own == {i \in Slots : w[i].id = e.id} IN IF own = {} THEN Me(e) ELSE w[CHOOSE i \in own : \A j \in own : i <= j]

\* A node that has left may have forgotten its round.
Closings(e) == {StartClosing(x, e.outcome) : x \in {Owner(e)} \cup IF e.has_left THEN {Fresh(e.id)} ELSE {}}

AsTimePasses(x) ==
    {Deadline(x)} \cup (IF OwnsLastCall(x) THEN {[x EXCEPT !.pc = "complete"]} ELSE {})
                  \cup (IF AwaitsOthers(x) THEN {GivingUp(x, "mismatch")} ELSE {})

-----------------------------------------------------------------------------
(* What is wrong with an event *)

\* A value is read before the view: it may be missing though it is there by then, or be of a round that is gone.
WrongValue(e) ==
    Unless(e.found /\ ~IsBroken(Me(e), e.view.document) =>
               LET due == Reply(store, e.ask, e.view) IN due.found /\ due.address = e.address, "value")

WrongAnswer(e) ==
    Unless(e.life = life /\ e.changes = Changes(Sent(e)), "index") \cup
    IF e.ask.what \in {"confirm", "publish"} THEN {}
    ELSE Unless(e.view = Reply(Apply(store, Sent(e)), e.ask, e.view).view /\ e.id \notin e.view.lost, "view")
         \cup Unless(e.found \/ CanAnswer(Empty, e.ask, e.view), "end of the wait") \cup WrongValue(e)

\* A batch consists of the nodes that it has moved to another round or to another list.
PlaceOf(d, id) == <<IF id \in Inside(d) THEN {d.round} ELSE {}, id \in d.waiting, id \in d.spares>>
IsBatch(x, r) ==
    /\ r.what = "swap"
    /\ LET moved == {id \in r.document.beating : PlaceOf(r.seen, id) # PlaceOf(r.document, id)}
       IN  moved # {} /\ r.document = Batched(x, r.seen, moved)

\* Outside its machine a node tends the document, or withdraws.  Whom it removes, it has taken for lost.
IsOwed(x, r) ==
    /\ r.what = "swap"
    /\ LET v == View(r.seen, r.seen.beating \ r.document.beating)
       IN  r.document \in {Upkeep(x, v), WithoutMe(x, WithoutLost(x, v))}

Wrong(e) ==
    LET x == Me(e)
    IN  CASE e.kind \in {"meet", "lost"} -> Unless(x.pc \in Lines /\ Want(x).what = e.ask.what /\ Want(x) = e.ask, "request")
          [] e.kind \in {"tend", "sent"} -> Unless(IsOwed(x, e.ask) \/ IsBatch(x, e.ask), "upkeep")
          [] e.kind = "look" -> Unless(e.ask.what = "await", "request")
          [] e.kind = "told" -> Unless(MembershipStatus(Noticed(e), e.view) = e.waiting, "number of waiting nodes")
          [] e.kind = "attempt" -> Unless(e.worker \in {Reenter(x), Deadline(Fresh(x.id))}, "start")
          [] e.kind = "close" -> Unless(e.outcome = "" \/ \E y \in Closings(e) : y.version = e.worker.version, "start")
          [] e.kind = "met" ->
                 IF x.pc # "member" THEN {"return before the end"}
                 ELSE Unless(x.version = e.version, "returned version") \cup Unless(x.rank = e.rank, "returned rank")
                      \cup Unless(x.world = e.world, "returned world size")
                      \cup Unless(x.address = e.address, "returned address")
          [] OTHER -> {}

Broken ==
    Unless(WellFormed, "TypeOK") \cup Unless(RankUnique, "RankUnique") \cup Unless(RanksDense, "RanksDense")
    \cup Unless(WorldAgree, "WorldAgree") \cup Unless(WorldBounds, "WorldBounds")
    \cup Unless(AddressOfRank0, "AddressOfRank0") \cup Unless(StoreIsFresh, "StoreIsFresh")
    \cup Unless(FinalAllConfirmed, "FinalAllConfirmed") \cup Unless(OneLiveVersion, "OneLiveVersion")
    \cup Unless(ClosedIsFinal, "ClosedIsFinal") \cup Unless(FailureIsTold, "FailureIsTold")

-----------------------------------------------------------------------------
(* Steps *)

Afterwards(e) ==
    CASE e.kind = "meet" -> {Step(Me(e), e)}
      [] e.kind = "told" -> {Noticed(e)}
      [] e.kind = "time" -> AsTimePasses(Me(e))
      [] e.kind = "attempt" -> {e.worker}
      [] e.kind = "close" -> Closings(e)
      [] OTHER -> {Me(e)}

Explain(e) ==
    /\ Right(w, Wrong(e) \cup IF Answered(e) THEN WrongAnswer(e) ELSE {})
    /\ \E x \in Afterwards(e) :
          /\ Right(w, Unless(e.after \in {"", x.pc}, "state after it"))
          /\ Move(e.slot, IF Answered(e) THEN Apply(store, Sent(e)) ELSE store, x)
    /\ changes' = IF Answered(e) THEN e.changes ELSE changes
    /\ late' = IF e.kind = "lost" THEN late \cup {e.ask} ELSE late
    /\ said' = IF e.ask.what \in {"confirm", "publish"} THEN said \cup {e.ask} ELSE said
    /\ UNCHANGED <<left, life>>
    /\ Right(w, Broken')
    /\ Explained

\* What was written for a round in which somebody still waits may have reached the new store.
Forget(e) ==
    /\ life < e.life /\ life' = e.life /\ changes' = 0 /\ store' = Empty /\ said' = {} /\ Pay("lost_runs")
    /\ late' = late \cup {r \in said : \E i \in Slots : w[i].pc = "find" /\ w[i].version = r.round}
    /\ hist' = [hist EXCEPT !.stray = @ \/ \E r \in late' : r.what = "publish"]
    /\ UNCHANGED <<w, pos>>

Proves(e, r) ==
    IF r.what = "swap" THEN Swaps(r) /\ changes < e.changes
    ELSE WrongValue(e) # {} /\ e.ask.what = (IF r.what = "confirm" THEN "gather" ELSE "find") /\ r.round = e.ask.round

Land(e) ==
    /\ life = e.life
    /\ \E r \in late \cup said : Proves(e, r) /\ Move(e.slot, Apply(store, r), w[e.slot]) /\ changes' = Changes(r)
    /\ UNCHANGED <<left, pos, life, late, said>>

\* The keeper may write down that it got no reply long after others have seen what it wrote.
Started(k) ==
    /\ trace = k /\ pos = 1 /\ Init /\ life = 0 /\ changes = 0 /\ said = {}
    /\ late = {Events[n].ask : n \in {m \in Elements(Here) : Events[m].kind = "sent"}}

TraceNext ==
    /\ pos <= Len(Here)
    /\ UNCHANGED trace
    /\ \E e \in {Event} : Explain(e) \/ (Answered(e) /\ (Forget(e) \/ Land(e)))
=============================================================================
