--------------------------- MODULE Rendezvous3Trace ---------------------------
(***************************************************************************)
(* Are recorded runs behaviours of Rendezvous3?  As in RendezvousTrace,    *)
(* each step explains the next event, or is one that nobody recorded and   *)
(* that the next event proves: a lease that ran out, a late write.         *)
(*                                                                         *)
(* A watch may tell late what has happened, so a worker may wake to any    *)
(* earlier state of the store.  Writes and their answers are exact.        *)
(*                                                                         *)
(* Etcd gives no revision when it says that a lease is gone.  Such an      *)
(* event, and what its worker does next, stands at its last possible       *)
(* position.  If it has an earliest one, it may be explained from there    *)
(* on, once the previous event of its worker is.                           *)
(***************************************************************************)
EXTENDS Rendezvous3Variants, Recorded

VARIABLES
    past,       \* what a watch can have told until now
    ready,      \* positions of the events that have an earliest one and are the next of their workers
    copies      \* by slot, how often the write that the worker wants was lost while late held it already

\* The keys as a reply shows them: of the closed mark, what it says.
Shown(s) ==
    [doc |-> s.doc, closed |-> IF s.closed = None THEN None ELSE Tail(s.closed),
     workers |-> s.workers, asked |-> s.asked, confirmed |-> s.confirmed]
RunOnly(v) == [v EXCEPT !.workers = <<>>, !.asked = {}, !.confirmed = {}]
Tellable(s) == {<<TRUE, Shown(s)>>, <<FALSE, RunOnly(Shown(s))>>}
Read(v) == [v EXCEPT !.closed = IF @ = None THEN None ELSE <<None>> \o @]

\* The next request of a worker that can stay in flight.
Pending(x) == IF x.pc = "grant" THEN Request("grant", x.id, 0, NoDoc) ELSE Want(x)

Writers == {"grant", "join", "confirm", "freeze", "thaw", "finalise", "leave", "close"}
Leaders == {"gather", "look"}
Followers == {"wait", "foreign", "close_read"}

-----------------------------------------------------------------------------
(* What is wrong with an event *)

WrongAnswer(e) ==
    Unless(NoLease(store, e.ask) = e.unleased, "lease")
    \cup Unless(e.unleased \/ Holds(store, e.ask) = e.held, "outcome")
    \cup Unless(e.unleased \/ e.ask.what # "join" \/ RunOnly(Shown(Apply(store, e.ask))) = e.view, "view")

\* Outside its machine a worker gives up its lease, and rank 0 ends its version or tells how many wait.
WrongUpkeep(e) ==
    CASE e.ask.what = "drop" -> Unless(e.held => LostMembers(store) # {}, "upkeep")
      [] e.ask.what = "write" ->
            Unless(e.held => e.ask.doc = [store.doc EXCEPT !.waiting = e.ask.doc.waiting, !.created = 0, !.modified = 0],
                   "upkeep")
      [] OTHER -> Unless(e.ask.what = "revoke", "upkeep")

Wrong(e) ==
    LET x == w[e.slot]
    IN  CASE e.kind \in {"write", "lost"} ->
                 IF x.pc \notin Writers THEN {"request"}
                 ELSE IF Pending(x) # e.ask THEN {"request"}
                 ELSE IF e.kind = "lost" THEN {} ELSE WrongAnswer(e)
          [] e.kind = "grant" -> Unless(x.pc \in {"grant", "close_grant"}, "request")
          [] e.kind = "await" ->
                 Unless(x.pc \in IF e.all THEN Leaders ELSE Followers, "request")
                 \cup Unless(<<e.all, e.view>> \in past, "view")
          [] e.kind = "ask" -> WrongAnswer(e) \cup WrongUpkeep(e)
          [] e.kind = "time" ->
                 Unless(e.after # "grant" \/ LeaseLost(x), "lease")
          [] e.kind = "met" ->
                 IF x.pc # "member" THEN {"return before the end"}
                 ELSE Unless(x.version = e.version, "returned version")
                      \cup Unless(x.rank = e.rank, "returned rank")
                      \cup Unless(x.world = e.world, "returned world size")
          [] OTHER -> {}

\* Leases without which the event would be right.
Suspects(e) ==
    LET Leader == IF store.doc = NoDoc THEN {} ELSE {store.doc.leader}
    IN  store.leases \cap
        CASE e.kind \in {"write", "ask"} ->
                 {IF e.ask.what = "close" THEN ClosingLease(e.ask.by) ELSE e.ask.by} \cup Leader \cup
                 {MarkBy(store)} \cup IF e.ask.what = "drop" THEN Elements(store.doc.members) ELSE {}
          [] e.kind = "await" ->
                 (IF e.all THEN Elements(store.workers) \ Elements(e.view.workers) ELSE {})
                 \cup (IF e.view.doc.created # store.doc.created THEN Leader ELSE {})
                 \cup (IF e.view.closed = None THEN {MarkBy(store)} ELSE {})
          [] e.kind = "time" -> {w[e.slot].lease}
          [] OTHER -> {}

-----------------------------------------------------------------------------
(* Steps *)

Again(i, pc) ==
    LET next == [w[i] EXCEPT !.id = NextId(w[i])]
    IN  Become(i, IF pc = "leave" THEN Leaving(next, "grant") ELSE Fresh(next.id)) /\ Quietly /\ UNCHANGED left

Move(e) ==
    LET i == e.slot
    IN  CASE e.kind = "write" ->
                 Join(i) \/ Confirm(i) \/ Freeze(i) \/ Thaw(i) \/ Finalise(i) \/ Leave(i) \/ Close(i)
          [] e.kind = "grant" -> Grant(i) \/ CloseGrant(i)
          [] e.kind = "await" ->
                 /\ Become(i, IF e.all THEN DecideAsLeader(w[i], Read(e.view))
                              ELSE IF w[i].pc = "close_read" THEN OnCloseRead(w[i], Read(e.view))
                              ELSE Dispatch(w[i], Read(e.view)))
                 /\ Quietly /\ UNCHANGED left
          [] e.kind \in {"lost", "sent"} -> late' = late \cup {e.ask} /\ UNCHANGED <<store, w, left, hist>>
          [] e.kind = "ask" -> Becomes(Apply(store, e.ask)) /\ UNCHANGED <<late, w, left>>
          [] e.kind = "time" -> LastCallOver(i) \/ OthersStay(i) \/ SeeLeaseLost(i) \/ Deadline(i)
          [] e.kind = "attempt" -> Again(i, e.after)
          [] e.kind = "close" ->
                 /\ Become(i, [At(w[i], e.after) EXCEPT !.version = e.version, !.outcome = e.outcome])
                 /\ Quietly /\ UNCHANGED left
          [] e.kind = "met" -> UNCHANGED vars

\* Where an empty marker has closed the run, its members are told that, and no more.
Broken ==
    Unless(WellFormed, "TypeOK") \cup Unless(RankUnique, "RankUnique") \cup Unless(RanksDense, "RanksDense")
    \cup Unless(WorldAgree, "WorldAgree") \cup Unless(WorldBounds, "WorldBounds")
    \cup Unless(FinalAllConfirmed, "FinalAllConfirmed")
    \cup Unless((store.closed # None /\ store.closed[2] = Untold) \/ OneLiveVersion, "OneLiveVersion")
    \cup Unless(VersionNeverReused, "VersionNeverReused") \cup Unless(ClosedIsFinal, "ClosedIsFinal")

WrongAfter(e) == Unless(e.after \in {"", w'[e.slot].pc}, "state after it") \cup Broken'

Note(k, e) ==
    /\ ready' = (ready \ {k}) \cup e.frees
    /\ copies' = [copies EXCEPT ![e.slot] = CASE e.kind = "lost" /\ e.ask \in late -> @ + 1
                                              [] e.kind \in {"lost", "sent", "ask"} -> @
                                              [] OTHER -> 0]

Explain ==
    LET e == Event
    IN  /\ Right(w, Wrong(e))
        /\ Move(e)
        /\ Right(w, WrongAfter(e))
        /\ Note(pos, e)
        /\ Explained

Ahead == {k \in ready : Events[Here[k]].earliest <= pos /\ pos < k}

ExplainAhead ==
    \E k \in Ahead :
        LET e == Events[Here[k]]
        IN  /\ Wrong(e) = {}
            /\ Move(e)
            /\ WrongAfter(e) = {}
            /\ Note(k, e)
            /\ UNCHANGED <<trace, pos>>

WasExplainedAhead == Event.earliest # 0 /\ pos \notin ready

\* A trace counts only those writes of the document that somebody has seen.  If the document is gone and nobody has seen
\* its last write, the next write gets that number.
Uncount ==
    /\ store.doc = NoDoc /\ store.rev > Event.counted
    /\ store' = [store EXCEPT !.rev = @ - 1]
    /\ UNCHANGED <<late, w, left, hist>>

\* The invariants ask only whether a lease was lost.  A count would keep states apart that are otherwise equal.
NoteLostLease == left' = [left EXCEPT !.lost_leases = LostLeases - 1]

Unexplained == {e \in {Events[Here[k]] : k \in {pos} \cup Ahead} : Wrong(e) # {}}

GrantsInFlight == {r \in late : r.what = "grant"}

\* A lease that has come back shows only when a write uses it, so its grant need not arrive earlier.
LeasesOf(requests) == {r.by : r \in {write \in requests : write.what \notin {"grant", "revoke"}}}
UsedLeases == LeasesOf(late \cup {e.ask : e \in Unexplained})

Hide ==
    /\ \/ \E e \in Unexplained : \E lease \in Suspects(e) :
             Ends(lease) /\ IF Held(lease) THEN NoteLostLease ELSE UNCHANGED left
       \/ Arrive /\ store' # store /\ \A r \in GrantsInFlight \ late' : r.by \in UsedLeases
       \/ Uncount
    /\ UNCHANGED <<trace, pos, ready, copies>>

\* Each copy of a write can arrive, and late is a set: the next copy enters it when one has left.
Repeaters == {i \in Slots : copies[i] > 0 /\ Pending(w[i]) \notin late}

Repeat ==
    /\ late' = late \cup {Pending(w[i]) : i \in Repeaters}
    /\ copies' = [i \in Slots |-> IF i \in Repeaters THEN copies[i] - 1 ELSE copies[i]]
    /\ UNCHANGED <<store, w, left, hist, trace, pos, ready>>

Started(k) == trace = k /\ pos = 1 /\ Init /\ past = Tellable(store) /\ ready = {} /\ copies = [i \in Slots |-> 0]

\* Late writes can arrive in many orders.  These meet again if what cannot matter any more is forgotten.
IsSpent(r) ==
    CASE r.what = "grant" -> r.by \notin LeasesOf(late \cup {Events[Here[k]].ask : k \in pos .. Len(Here)})
      [] r.what \in {"join", "revoke"} -> r.by \notin store.leases \cup {grant.by : grant \in GrantsInFlight}
      [] OTHER -> r.rev \in 1 .. (store.doc.modified - 1)
Spent == {r \in late : IsSpent(r)}
Awaited == {<<e.all, e.view>> : e \in {Events[Here[k]] : k \in pos .. Len(Here)}}

TraceNext ==
    /\ pos <= Len(Here)
    /\ IF Spent # {} THEN late' = late \ Spent /\ UNCHANGED <<store, w, left, hist, trace, pos, ready, copies>>
       ELSE IF Repeaters # {} THEN Repeat
       ELSE IF WasExplainedAhead THEN UNCHANGED <<vars, ready, copies>> /\ Explained
       ELSE Explain \/ ExplainAhead \/ Hide
    /\ past' = Tellable(store') \cup
               IF store'.rev < store.rev THEN {told \in past : told[2].doc.modified # store.rev}
               ELSE IF late = {} THEN past ELSE past \cap Awaited
=============================================================================
