--------------------------- MODULE DynamicMeeting ---------------------------
(***************************************************************************)
(* Dynamic implements Meeting, as long as the store forgets nothing: each  *)
(* of its steps is one of Meeting's, or changes nothing that Meeting       *)
(* speaks of.  M says what stands for what: round n is version n + 1, and  *)
(* rank 0 confirms by publishing its address.  The variables below only    *)
(* remember; they do not change what can happen.                           *)
(***************************************************************************)
EXTENDS DynamicVariants

VARIABLES
    proposed,   \* the last round that was completed, as it was then
    met         \* the last version that has had a member

Noting ==
    LET d == store'.document
    IN  /\ proposed' = IF d.complete /\ d.round + 1 # proposed.number
                       THEN [number |-> d.round + 1, participants |-> ByRank(d)] ELSE proposed
        /\ met' = IF \E i \in AllMembers' : w'[i].version + 1 = proposed.number THEN proposed.number ELSE met

Noted == Init /\ proposed = [number |-> 0, participants |-> None] /\ met = 0 /\ [][Next /\ Noting]_<<vars, proposed, met>>

-----------------------------------------------------------------------------
Ids == Slots \X (0 .. Restarts)

Said == LET r == OfRound(store, proposed.number - 1) IN r.confirmed \cup (IF r.address = None THEN {} ELSE {0})

M == INSTANCE Meeting WITH
    Workers <- Ids,
    Sizes <- [id \in Ids |-> MinOf(id) .. MaxOf(id)],
    version <- [number |-> proposed.number, participants |-> proposed.participants,
                confirmed |-> {proposed.participants[rank + 1] : rank \in Said}, final |-> met > 0 /\ met = proposed.number],
    held <- [id \in Ids |-> IF w[id[1]].id = id /\ id[1] \in AllMembers
                            THEN LET x == w[id[1]] IN [version |-> x.version + 1, rank |-> x.rank, world |-> x.world]
                            ELSE [version |-> 0, rank |-> -1, world |-> 0]],
    last <- met,
    closed <- store.document.closed

ImplementsMeeting == M!Spec
=============================================================================
