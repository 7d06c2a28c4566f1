--------------------------- MODULE RendezvousTrace ---------------------------
(***************************************************************************)
(* Are recorded runs behaviours of Rendezvous?  One behaviour per trace:   *)
(* Init chooses the trace, each step explains its next event by an action  *)
(* of Rendezvous, or is a step that nobody recorded and that the next      *)
(* event proves: a TTL that ran out, a write whose reply was lost, a last  *)
(* call or a deadline that was over.  Addresses are left out: the replay   *)
(* on the Python model compares them.                                      *)
(*                                                                         *)
(* The generated module (trace.py) gives Events and Traces, and has one    *)
(* instance of this one for each set of parameters.  A trace is accepted   *)
(* if some behaviour gets to its end, which is printed.  With Diagnose,    *)
(* every event that a state cannot explain is printed with what is wrong.  *)
(***************************************************************************)
EXTENDS RendezvousVariants, Recorded

\* A run has the rules that all its nodes share. The last two constants name the nodes that have more.
CONSTANTS
    Strict,     \* the invariants must hold, too
    Creating,   \* the slots of the nodes with keep_alive_created
    Numbering   \* the slots of the nodes with unique_placeholders

VARIABLES
    owed        \* by slot: TRUE if the reply to the request that it waits for was lost

-----------------------------------------------------------------------------
(* What a worker asks (model/etcd/worker.py: want) *)

Whatever == -9       \* a number that nobody else has seen

\* A node without the switch keep_alive_created may create its keep-alive all the same.
Sent(x, ask) ==
    IF x.pc = "register" /\ (ask.op = "create" \/ x.id[1] \in Creating) THEN Ours!Registration(x) ELSE Want(x)

Asks(x, ask) == \E r \in {Sent(x, ask)} : ask = IF ask.n = Whatever THEN [r EXCEPT !.n = Whatever] ELSE r

-----------------------------------------------------------------------------
(* What an event says of the store before it, and of the worker *)

Listed(v) == {key \in store.keys : key[2] = v}

\* Who has joined, or asks to be let in.
Asking(v) == {key \in store.keys : key[1] = "alive" /\ key[2] = v}

\* For whom the leader waits (model/etcd/requests.py: _awaited_peers).
Crowd(x) ==
    IF x.seen.status = "joinable" THEN Asking(x.seen.version) ELSE {key \in store.ready : key[2] = x.seen.version}

\* The keys that are still there, and that the reply shows to be gone.
Gone(e) ==
    CASE e.ask.op = "list" /\ e.ok -> Listed(e.ask.n) \ e.keys
      [] e.ask.op = "await" /\ e.crowd # {} /\ e.doc.status = "joinable" -> Asking(e.doc.version) \ e.crowd
      [] e.ask.op = "await" /\ e.doc = e.ask.prev -> e.keys \cap store.keys
      [] e.ask.op \in {"renew", "delete"} /\ ~e.ok -> {e.ask.key} \cap store.keys
      [] e.ask.op = "create" /\ e.ask.on = "key" /\ e.ok -> {e.ask.key} \cap store.keys
      [] e.ask.op = "cas" /\ e.ask.on = "key" /\ e.none -> {e.ask.key} \cap store.keys
      [] OTHER -> {}

\* The reply shows that there was no document.
NoDocument(e) ==
    /\ e.ask.on = "doc"
    /\ CASE e.ask.op \in {"get", "await"} -> e.doc = NoDoc
         [] e.ask.op = "create" -> e.ok
         [] OTHER -> ~e.ok /\ e.none

\* What is wrong with the reply to a request that changes nothing.
WrongLook(e) ==
    CASE e.ask.on = "doc" -> Unless(store.doc = e.doc, "document") \cup Unless(Gone(e) = {}, "missing keys")
      [] e.ask.on = "count" -> Unless(store.count = e.n, "version counter")
      [] e.ask.on = "dir" /\ e.ok -> Unless(e.ask.n \in store.dirs /\ Listed(e.ask.n) = e.keys, "keys of the version")
      [] OTHER -> Unless(e.ask.n \notin store.dirs, "keys of the version")

WrongWrite(x, e) ==
    LET done == IF e.ask.op = "delete" THEN e.ask.key \in store.keys ELSE Apply(Sent(x, e.ask)).ok
    IN  Unless(done = e.ok, "outcome")
        \cup Unless(e.ok \/ e.ask.on # "doc" \/ e.ask.op = "create" \/ (store.doc = NoDoc) = e.none, "refusal")
        \cup Unless(e.doc \in {NoDoc, store.doc}, "document in the refusal")

\* In a stored trace, a waiter may not watch its own key.
Unnoticed(x, e) == IF x.pc = "monitor" THEN {x.lease} \ e.keys ELSE {}

\* An unchanged document wakes PyTorch's workers, too: they do not look at the leases.
WrongWait(x, e) ==
    WrongLook(e)
    \cup IF e.crowd # {}
         THEN Unless(Gathered(x) /\ Crowd(x) = e.crowd /\ Len(AdmitOrConfirm(x).guests) = Len(e.guests)
                     /\ Elements(e.guests) \subseteq Guests(x), "crowd")
         ELSE Unless(IsTheirs(x) \/ Changed(x) \/ (Missing(x) \ Unnoticed(x, e) = e.keys /\ e.keys # {}), "missing keys")

Wrong(e) ==
    LET x == w[e.slot]
    IN  CASE e.kind = "meet" ->
                 IF ~Asks(x, e.ask) THEN {"request"}
                 ELSE IF IsWrite(e.ask) THEN WrongWrite(x, e)
                 ELSE IF x.pc \in Waits THEN WrongWait(x, e)
                 ELSE WrongLook(e)
          [] e.kind = "lost" -> Unless(Asks(x, e.ask), "request")
          [] e.kind = "look" -> WrongLook(e)
          [] e.kind = "key" -> Unless((e.ask.key \in store.keys) = e.ok, "lease")
          [] e.kind = "extend" -> Unless((store.doc = e.ask.prev) = e.ok, "compare of the renewal")
          [] e.kind = "attempt" -> Unless(x.pc \in Ended \ {"crashed"}, "start of an attempt")
          [] e.kind = "close" -> Unless(x.pc \in {"init", "create", "read"}, "start of a close")
          [] e.kind = "met" ->
                 IF x.pc # "member" THEN {"return before the end"}
                 ELSE Unless(x.version = e.version, "returned version")
                      \cup Unless(x.rank = e.rank, "returned rank")
                      \cup Unless(x.world = e.world, "returned world size")

-----------------------------------------------------------------------------
(* Steps *)

\* WakeEarly, whatever has happened to the leases: the worker did not look at them.
Woke(i) == Look(i, TheirStep(w[i], TRUE, store.doc, FALSE))

\* Rejoin; also of a member that has left, and after an attempt that failed, which may have a lease to give up.
Again(i, hasLeft) ==
    LET next == Renamed(w[i])
        kept == ~hasLeft /\ w[i].pc = "member" /\ w[i].lease \in store.keys
        leases == IF kept THEN {w[i].lease} ELSE {w[i].lease, None}
    IN  \E lease \in leases : Become(i, Reenter([next EXCEPT !.lease = lease])) /\ UNCHANGED left

\* Delay, without a limit: a long outage has thousands of them.
Delayed(i, ask) ==
    /\ store' = [store EXCEPT !.late = @ \cup {Sent(w[i], ask)}]
    /\ w' = [w EXCEPT ![i] = IF i \in Numbering THEN Ours!Unanswered(w[i]) ELSE Unanswered(w[i])]
    /\ left' = [left EXCEPT !.delays = 0]
    /\ UNCHANGED hist

Still == UNCHANGED vars

Move(e) ==
    LET i == e.slot
    IN  CASE e.kind = "meet" ->
                 IF w[i].pc \in Waits /\ IsTheirs(w[i]) /\ ~Changed(w[i]) /\ e.keys = {}
                 THEN Woke(i)
                 ELSE IF e.guests # <<>> THEN Look(i, [AdmitOrConfirm(w[i]) EXCEPT !.guests = e.guests])
                 ELSE Progress(i)
          [] e.kind = "lost" /\ IsWrite(e.ask) -> Delayed(i, e.ask)
          [] e.kind = "key" /\ e.ask.op = "delete" /\ e.ok -> Drop(e.ask.key) /\ UNCHANGED left
          [] e.kind = "attempt" -> Again(i, e.has_left)
          [] e.kind = "close" ->
                 /\ Become(i, [At(w[i], "close_read") EXCEPT !.version = e.version, !.outcome = e.outcome])
                 /\ UNCHANGED left
          [] OTHER -> Still

Broken ==
    Unless(WellFormed, "TypeOK") \cup Unless(RankUnique, "RankUnique") \cup Unless(RanksDense, "RanksDense")
    \cup Unless(WorldAgree, "WorldAgree") \cup Unless(WorldBounds, "WorldBounds")
    \cup Unless(FinalAllConfirmed, "FinalAllConfirmed") \cup Unless(OneLiveVersion, "OneLiveVersion")
    \cup Unless(VersionNeverReused, "VersionNeverReused") \cup Unless(ClosedIsFinal, "ClosedIsFinal")
    \cup Unless(CountMatchesWaiters, "CountMatchesWaiters") \cup Unless(ToldIfRoom, "ToldIfRoom")
    \cup Unless(OneSlotEach, "OneSlotEach") \cup Unless(NoFatalRace, "NoFatalRace")
    \cup Unless(FailureIsTold, "FailureIsTold")

Explain ==
    LET e == Event
    IN  /\ Right(w, Wrong(e))
        /\ Move(e)
        /\ Right(w, Unless(e.after \in {"", w'[e.slot].pc}, "state after it")
                 \cup IF Strict THEN Broken' ELSE {})
        /\ owed' = [owed EXCEPT ![e.slot] = IF e.kind = "meet" THEN FALSE ELSE @ \/ e.kind = "lost"]
        /\ Explained

\* Expiries are not counted, so that behaviours which differ only in their number meet again.
Expire(key) == Drop(key) /\ left' = IF Held(key) THEN [left EXCEPT !.lost_leases = 0] ELSE left

\* A worker whose next request needs it: time has passed, or PyTorch's worker starts over when it is not answered.
Elapse(e) ==
    /\ e.kind \in {"meet", "lost"}
    /\ ~Asks(w[e.slot], e.ask)
    /\ \/ (LastCallOver(e.slot) \/ Deadline(e.slot)) /\ UNCHANGED owed
       \/ owed[e.slot] /\ IsTheirs(w[e.slot]) /\ Outage(e.slot) /\ owed' = [owed EXCEPT ![e.slot] = FALSE]

\* The keys that must be there for the event, or must be ready.
Needed(e) == {e.ask.key} \cup e.crowd \cup IF e.ask.op = "list" THEN e.keys ELSE Missing(w[e.slot]) \ e.keys

\* The writes in flight that may explain the event's reply. A key's deletion is taken for its expiry.
Suspects(e) ==
    {r \in store.late :
        CASE r.on = "doc" -> /\ e.ask.on = "doc" /\ (IsWrite(e.ask) \/ e.doc # store.doc)
                             /\ r.new.status = "setup" /\ e.doc.status = "setup" => r.new = e.doc
          [] r.on = "key" -> r.op # "delete" /\ r.key \in Needed(e)
          [] OTHER -> r.on = e.ask.on}

\* Does the event show that something has happened in etcd without a reply?
IsSurprising(e) == e.kind \in {"meet", "look", "key", "extend"} /\ Wrong(e) \ {"request"} # {}

Hide ==
    LET e == Event
    IN  \/ Elapse(e)
        \/ /\ \/ Gone(e) # {} /\ Expire(CHOOSE key \in Gone(e) : TRUE)
              \/ (NoDocument(e) \/ (IsSurprising(e) /\ \E r \in Suspects(e) : r.on = "doc" /\ r.op = "create"))
                 /\ DocumentExpires /\ UNCHANGED left
              \/ e.kind = "attempt" /\ SeeClosed(e.slot)
           /\ UNCHANGED owed

\* A write without a reply arrives, as late as possible. It stays in flight, because it may have been sent many times.
CarryOut ==
    /\ store.late # {} /\ IsSurprising(Event)
    /\ \E r \in Suspects(Event) : store' = Apply(r).store
    /\ hist' = Remember(store')
    /\ UNCHANGED <<w, left, owed>>

Started(k) ==
    /\ trace = k
    /\ pos = 1
    /\ owed = [i \in Slots |-> FALSE]
    /\ Init

TraceNext ==
    /\ pos <= Len(Here)
    /\ Explain \/ ((Hide \/ CarryOut) /\ UNCHANGED <<trace, pos>>)
=============================================================================
