------------------------------ MODULE Meeting ------------------------------
(***************************************************************************)
(* What a rendezvous is.                                                   *)
(*                                                                         *)
(* Nodes join in order to form a group. Each attempt is a version, which   *)
(* has a number and a list of participants. A participant's position in    *)
(* the list is its rank. Each participant confirms the list. When all have *)
(* confirmed, the version is final, and they may become members. A member  *)
(* holds the version number, its rank and the world size until it leaves.  *)
(*                                                                         *)
(* The actions say what may happen, but not that it must happen, or when.  *)
(* A protocol defines how the nodes do it, with requests, keys and leases. *)
(* It implements this module if each of its steps is one of these actions, *)
(* or leaves the variables of this module unchanged.                       *)
(*                                                                         *)
(* Left out are nodes that wait, addresses, stores, outcomes and time.     *)
(*                                                                         *)
(* x' is the value of x after the step.  /\ is "and", \/ is "or".          *)
(***************************************************************************)
EXTENDS Integers, Sequences

CONSTANTS
    Workers,    \* the nodes; one that dies and is started again counts as a new node
    Sizes       \* Sizes[x]: the world sizes that node x accepts

VARIABLES
    version,    \* the current version
    held,       \* held[x]: the version, rank and world size of node x, if it is a member
    last,       \* the highest number of a final version so far
    closed      \* whether the run is closed, so that no node can become a member

vars == <<version, held, last, closed>>

Versions == [number : Nat, participants : Seq(Workers), confirmed : SUBSET Workers, final : BOOLEAN]
Memberships == [version : Nat, rank : Int, world : Nat]

TypeOK == version \in Versions /\ held \in [Workers -> Memberships] /\ last \in Nat /\ closed \in BOOLEAN

NoVersion == [number |-> 0, participants |-> <<>>, confirmed |-> {}, final |-> FALSE]
NoMember == [version |-> 0, rank |-> -1, world |-> 0]

Participants(v) == {v.participants[k] : k \in DOMAIN v.participants}
NobodyTwice(v) == \A j, k \in DOMAIN v.participants : v.participants[j] = v.participants[k] => j = k

Init ==
    /\ version = NoVersion
    /\ held = [x \in Workers |-> NoMember]
    /\ last = 0
    /\ closed = FALSE

-----------------------------------------------------------------------------
\* A new version has a higher number than all final ones, no node twice, and a size that each participant accepts.
Propose ==
    /\ version' \in Versions
    /\ version'.number > last
    /\ NobodyTwice(version')
    /\ \A x \in Participants(version') : Len(version'.participants) \in Sizes[x]
    /\ version'.confirmed = {}
    /\ version'.final = FALSE
    /\ UNCHANGED <<held, last, closed>>

Confirm ==
    \E x \in Workers :
        /\ x \in Participants(version)
        /\ version' = [version EXCEPT !.confirmed = @ \cup {x}]
        /\ UNCHANGED <<held, last, closed>>

\* The k-th participant sees that all others have confirmed. The version is then final, and this node may become
\* a member, in this step or in a later Finish. Positions are counted from 1, and ranks from 0.
Finish ==
    \E k \in DOMAIN version.participants :
        LET x == version.participants[k]
            member == [version |-> version.number, rank |-> k - 1, world |-> Len(version.participants)]
        IN  /\ ~closed
            /\ Participants(version) \subseteq version.confirmed \cup {x}
            /\ version' = [version EXCEPT !.confirmed = @ \cup {x}, !.final = TRUE]
            /\ last' = version.number
            /\ held' = held \/ held' = [held EXCEPT ![x] = member]
            /\ UNCHANGED closed

\* A member leaves, because it joins again, closes the run, or dies.
Leave ==
    \E x \in Workers :
        /\ held' = [held EXCEPT ![x] = NoMember]
        /\ UNCHANGED <<version, last, closed>>

Close == closed' = TRUE /\ UNCHANGED <<version, held, last>>

\* The version ends, or a closed run becomes open again, or both. The members need not notice.
Lose ==
    /\ version' = version \/ version' = NoVersion
    /\ closed' = closed \/ closed' = FALSE
    /\ UNCHANGED <<held, last>>

Next == Propose \/ Confirm \/ Finish \/ Leave \/ Close \/ Lose

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* The safety properties. `rallypoint prove meeting` proves them for any number of nodes. *)

Members == {x \in Workers : held[x] # NoMember}

RankUnique == \A x, y \in Members : held[x].version = held[y].version /\ held[x].rank = held[y].rank => x = y
RanksDense == \A x \in Members : held[x].rank \in 0 .. (held[x].world - 1)
WorldAgree == \A x, y \in Members : held[x].version = held[y].version => held[x].world = held[y].world
WorldBounds == \A x \in Members : held[x].world \in Sizes[x]
OneSlotEach == NobodyTwice(version)
FinalAllConfirmed == version.final => version.confirmed = Participants(version)

VersionNeverReused == [][version'.final /\ ~version.final => version'.number > last]_vars

\* While the run is closed, no node becomes a member and no version becomes final.
ClosedIsFinal ==
    [][closed /\ closed' =>
        /\ version'.final => version.final
        /\ \A x \in Workers : held'[x] \in {held[x], NoMember}]_vars
=============================================================================
