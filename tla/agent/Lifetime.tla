------------------------------ MODULE Lifetime ------------------------------
(***************************************************************************)
(* The guard kills a member's workers before a successor takes over.       *)
(* Job.tla has no clocks and assumes this.                                 *)
(*                                                                         *)
(* A member holds a lease on its workers.  Each time that it reads the     *)
(* job record and finds no doubt, it moves the deadline at which its guard *)
(* kills them.  A successor that finds no member writes a doubt into the   *)
(* record, and takes over once the same doubt has lasted longer than the   *)
(* member's lifetime.  A member that answers removes the doubt.            *)
(*                                                                         *)
(* The member's agent may die.  Its guard then kills the workers at once,  *)
(* unless a stop is under way, which keeps its deadline.  Only after their *)
(* end does the guard say its last word, free the liveness port and exit.  *)
(* A successor that learns any of this starts at once.  One that needs no  *)
(* proof, because another member has given it, asks the guard and waits.   *)
(*                                                                         *)
(* No successor starts once the job has ended, or if none can find the     *)
(* job.  Only then may the member dismiss its guard, and leave its workers *)
(* running for as long as they like.                                       *)
(*                                                                         *)
(* Requests and replies may take any time or get lost, and either agent    *)
(* may be paused at any step.  Only the guard is on time.  Time passes in  *)
(* seconds of the member's clock, and the successor's clock is always as   *)
(* fast as it may be, which is the worst case.  The variables hold         *)
(* durations and no moments, so a finite search covers runs of any length. *)
(*                                                                         *)
(* Left out are further members and successors, the death of the guard, a  *)
(* loss of the store, and the rest of the job record.  Job.tla has those.  *)
(***************************************************************************)
EXTENDS Integers

CONSTANTS
    Outage,     \* the member's outage_timeout, in seconds
    Stop,       \* the member's --shutdown-timeout, in seconds
    Doubts,     \* how many doubts may be written
    Drift,      \* by how many percent the successor's clock is faster than the member's
    KillTakes,  \* how many seconds the workers may outlive the guard's deadline
    Excess,     \* a fault: these seconds are added to each renewal
    FromReply,  \* a fault: a renewal counts from the reply, and not from the request
    MayDie,     \* whether the member's agent may stop its workers, and may die
    EarlyWord,  \* a fault: the guard says its last word when the agent dies
    LateStop,   \* a fault: a stop keeps its deadline even if the lifetime ends before
    MayEnd,     \* whether the successor may be shut out, and the member may then dismiss its guard
    EarlyDismissal  \* a fault: the member dismisses its guard although a successor may still start

VARIABLES
    pc,         \* the state of the member's workers, and that of the successor
    agent,      \* the state of the member's agent
    stop,       \* the seconds that are left of the stop that is under way, or 0
    doubt,      \* the number of the doubt in the record, or 0 if it has none
    written,    \* how many doubts have been written
    read,       \* for each node, its read of the record that is under way
    deadline,   \* the seconds that are left until the guard's deadline
    watched,    \* the doubt that the successor waits out, or 0
    waited      \* for how many seconds it had known that doubt when it last sent a read, or by now if none is under way;
                \* or for how many seconds it has awaited the guard

vars == <<pc, agent, stop, doubt, written, read, deadline, watched, waited>>

\* The limits of model/agent/job/limits.py: kill_s, lifetime_s, and CLOCK_RATE_MARGIN in percent.
KillAfter == Outage + Stop + 1
Lifetime == KillAfter + 1
Margin == 101

\* orphaned_stop_s without that margin.
OrphanedStop == Stop + 1

\* No duration is counted beyond this one, which is enough for a takeover.
Longest == (Margin * Lifetime) \div 100 + 1
Capped(seconds) == IF seconds < Longest THEN seconds ELSE Longest

\* A read is "sent" until the store serves it, and "served" until the reply arrives.  Its age counts from the request.
Nodes == {"member", "successor"}
NoRead == [stage |-> "none", doubt |-> 0, age |-> 0]

TypeOK ==
    /\ pc \in [member : {"starting", "running", "unguarded", "ended"},
               successor : {"joining", "doubting", "awaiting", "started", "shut out"}]
    /\ agent \in {"acting", "stopping", "dead"}
    /\ stop \in 0 .. Stop
    /\ written \in 0 .. Doubts
    /\ doubt \in {0, written}
    /\ read \in [Nodes -> [stage : {"none", "sent", "served"}, doubt : 0 .. written, age : 0 .. Longest]]
    /\ deadline \in -KillTakes .. Longest
    /\ watched \in 0 .. written
    /\ waited \in 0 .. Longest

\* The member's lifetime begins with its offer, before its round is planned and can be doubted.
Init ==
    /\ pc = [member |-> "starting", successor |-> "joining"]
    /\ agent = "acting"
    /\ stop = 0
    /\ doubt = 0
    /\ written = 0
    /\ read = [n \in Nodes |-> NoRead]
    /\ deadline = KillAfter
    /\ watched = 0
    /\ waited = 0

-----------------------------------------------------------------------------
\* The guard has a deadline.
IsGuarded == pc.member \notin {"unguarded", "ended"}

\* A second passes, unless the workers would outlive their deadline by more than KillTakes.
Tick ==
    /\ IsGuarded => deadline > -KillTakes
    /\ deadline' = IF IsGuarded THEN deadline - 1 ELSE 0
    /\ read' = [n \in Nodes |-> IF read[n] = NoRead THEN NoRead ELSE [read[n] EXCEPT !.age = Capped(@ + 1)]]
    /\ waited' = IF pc.successor \in {"doubting", "awaiting"} /\ read.successor = NoRead THEN Capped(waited + 1) ELSE waited
    /\ stop' = IF stop > 0 THEN stop - 1 ELSE 0
    /\ UNCHANGED <<pc, agent, doubt, written, watched>>

\* The coordinator of a later rendezvous finds no member, and writes a new doubt.
Doubt ==
    /\ doubt = 0 /\ written < Doubts
    /\ doubt' = written + 1
    /\ written' = written + 1
    /\ UNCHANGED <<pc, agent, stop, read, deadline, watched, waited>>

\* Some member answers, or some successor takes over.  Both remove the doubt.
EndDoubt ==
    /\ doubt # 0
    /\ doubt' = 0
    /\ UNCHANGED <<pc, agent, stop, written, read, deadline, watched, waited>>

\* A node asks for the record.  An agent that stops its workers does not.
Send(n) ==
    /\ pc[n] \notin {"unguarded", "ended", "awaiting", "started", "shut out"} /\ read[n] = NoRead
    /\ n = "member" => agent = "acting"
    /\ read' = [read EXCEPT ![n].stage = "sent"]
    /\ UNCHANGED <<pc, agent, stop, doubt, written, deadline, watched, waited>>

\* The store answers.  Before a member starts its workers, it also checks that there is no later rendezvous.
\* So for a starting member, a doubt that has ended is as good as one that lasts.
Serve(n) ==
    /\ read[n].stage = "sent"
    /\ read' = [read EXCEPT ![n].stage = "served", ![n].doubt = IF pc[n] = "starting" THEN written ELSE doubt]
    /\ UNCHANGED <<pc, agent, stop, doubt, written, deadline, watched, waited>>

\* The request or the reply is lost.
Lose(n) ==
    /\ read[n] # NoRead
    /\ read' = [read EXCEPT ![n] = NoRead]
    /\ waited' = IF pc[n] = "doubting" THEN Capped(waited + read[n].age) ELSE waited
    /\ UNCHANGED <<pc, agent, stop, doubt, written, deadline, watched>>

-----------------------------------------------------------------------------
\* The deadline after the member's reply.  The lease counts from the request, because the reply may be old.
Renewed ==
    IF read.member.doubt # 0 THEN deadline
    ELSE Capped(KillAfter + Excess - (IF FromReply THEN 0 ELSE read.member.age))

\* The member gets its reply, and tells the guard.
Renew ==
    /\ read.member.stage = "served"
    /\ deadline' = Renewed
    /\ read' = [read EXCEPT !.member = NoRead]
    /\ UNCHANGED <<pc, agent, stop, doubt, written, watched, waited>>

\* It has told the guard a moment ago, and does not do so again.  Workers that it starts later get the new deadline.
RenewQuietly ==
    /\ read.member.stage = "served"
    /\ deadline' = IF pc.member = "starting" THEN Renewed ELSE deadline
    /\ read' = [read EXCEPT !.member = NoRead]
    /\ UNCHANGED <<pc, agent, stop, doubt, written, watched, waited>>

\* The member gives the guard its deadline, and starts the workers.
StartWorkers ==
    /\ pc.member = "starting" /\ read.member = NoRead
    /\ pc' = [pc EXCEPT !.member = "running"]
    /\ UNCHANGED <<agent, stop, doubt, written, read, deadline, watched, waited>>

\* The workers are gone.
End ==
    /\ pc' = [pc EXCEPT !.member = "ended"]
    /\ read' = [read EXCEPT !.member = NoRead]
    /\ deadline' = 0
    /\ stop' = 0
    /\ UNCHANGED <<agent, doubt, written, watched, waited>>

\* The guard kills the workers.  No renewal undoes that, and workers that start later are killed as they appear.
Kill == IsGuarded /\ deadline <= 0 /\ End

\* The agent tells its guard that it stops the workers, and gives them their signal.
BeginStop ==
    /\ MayDie /\ pc.member = "running" /\ agent = "acting" /\ read.member = NoRead
    /\ agent' = "stopping"
    /\ stop' = Stop
    /\ UNCHANGED <<pc, doubt, written, read, deadline, watched, waited>>

\* The workers end by themselves in a stop.
Exit == pc.member = "running" /\ (IF agent = "dead" THEN stop > 0 ELSE agent = "stopping") /\ End

\* The agent dismisses its guard.  Neither a deadline nor the agent's death ends the workers after that.
DismissGuard ==
    /\ MayEnd /\ pc.member = "running" /\ agent = "acting" /\ read.member = NoRead
    /\ pc.successor = "shut out" \/ EarlyDismissal
    /\ pc' = [pc EXCEPT !.member = "unguarded"]
    /\ deadline' = 0
    /\ UNCHANGED <<agent, stop, doubt, written, read, watched, waited>>

\* The guard's deadline once the agent is dead.
LimitOrphanedStop == IF stop < deadline \/ (LateStop /\ stop > 0) THEN stop ELSE deadline

\* The agent dies.
Die ==
    /\ MayDie /\ pc.member = "running" /\ agent # "dead"
    /\ agent' = "dead"
    /\ deadline' = LimitOrphanedStop
    /\ read' = [read EXCEPT !.member = NoRead]
    /\ UNCHANGED <<pc, stop, doubt, written, watched, waited>>

-----------------------------------------------------------------------------
\* The successor goes on in this state.
Become(state, seen, seconds) ==
    /\ pc' = [pc EXCEPT !.successor = state]
    /\ watched' = seen
    /\ waited' = seconds
    /\ read' = [read EXCEPT !.successor = NoRead]
    /\ UNCHANGED <<agent, stop, doubt, written, deadline>>

\* It gets its reply, and goes on in this state.
Proceed(state, seen, seconds) == read.successor.stage = "served" /\ Become(state, seen, seconds)

\* The doubt has surely lasted from the first reply that showed it until the last request that found it.
IsStillDoubted == pc.successor = "doubting" /\ read.successor.doubt = watched
IsLifetimeOver == waited * (100 + Drift) > Margin * Lifetime

\* The successor finds a doubt, and begins to wait.
Notice == pc.successor = "joining" /\ read.successor.doubt # 0 /\ Proceed("doubting", read.successor.doubt, 0)

\* It finds no doubt, or another one than before.
Rejoin ==
    /\ IF pc.successor = "joining" THEN read.successor.doubt = 0 ELSE ~IsStillDoubted
    /\ Proceed("joining", 0, 0)

\* It finds the same doubt, and waits on or counts the member as stopped.
Wait == IsStillDoubted /\ ~IsLifetimeOver /\ Proceed("doubting", watched, Capped(waited + read.successor.age))
TakeOver == IsStillDoubted /\ IsLifetimeOver /\ Proceed("started", 0, 0)

\* The job's end is recorded, so no plan of a round can be written any more.  A lone node's job begins in this way.
IsOutside == pc.successor \notin {"started", "shut out"}
ShutOut == MayEnd /\ IsOutside /\ Become("shut out", 0, 0)

\* It hears the guard's last word, or finds on its own machine that the guard has ended.
HearGuard == agent = "dead" /\ (pc.member = "ended" \/ EarlyWord) /\ IsOutside /\ Become("started", 0, 0)

\* Before it plans a round, it asks the guard, which answers that the workers are still stopping.
AskGuard == agent = "dead" /\ pc.member = "running" /\ pc.successor = "joining" /\ Become("awaiting", 0, 0)

\* The last word gets lost, and it goes on when the stop must be over.
OutwaitGuard == pc.successor = "awaiting" /\ waited * (100 + Drift) > Margin * OrphanedStop /\ Become("started", 0, 0)

Next ==
    \/ Tick \/ Doubt \/ EndDoubt
    \/ \E n \in Nodes : Send(n) \/ Serve(n) \/ Lose(n)
    \/ Renew \/ RenewQuietly \/ StartWorkers \/ Kill \/ BeginStop \/ Exit \/ Die \/ DismissGuard
    \/ Notice \/ Rejoin \/ Wait \/ TakeOver \/ HearGuard \/ AskGuard \/ OutwaitGuard \/ ShutOut

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
\* Once a successor has taken over, the member's workers do not run.
GuardKillsFirst == pc.successor = "started" => pc.member \notin {"running", "unguarded"}

\* This must be violated: a successor does take over.
NeverTakenOver == pc.successor # "started"

\* This must be violated, too: the workers of a dead agent have time left.
NeverOutlivesAgent == agent = "dead" => deadline <= 0

\* And so must this: workers do run without a guard.
NeverUnguarded == pc.member # "unguarded"
=============================================================================
