--------------------------- MODULE DynamicMeeting ---------------------------
(**************************************************************************************************)
(* Dynamic implements Meeting, as long as the store loses no data: each of its steps is a step of *)
(* Meeting, or changes none of Meeting's variables. M is the refinement mapping. Round n is       *)
(* version n + 1, and rank 0 confirms by publishing its address. The two variables below are      *)
(* history variables, which do not restrict the steps.                                            *)
(**************************************************************************************************)
EXTENDS DynamicVariants

VARIABLES
    proposed,   \* the last round that was completed, as a version: it is final once it has had a member
    met         \* the number of the last final version

Noting ==
    LET d == store'.document
        r == OfRound(store', proposed.number - 1)
        said == r.confirmed \cup (IF r.address = None THEN {} ELSE {0})
    IN  /\ proposed' =
              IF d.complete /\ (store.document.complete => d.round # store.document.round)
              THEN [number |-> d.round + 1, participants |-> ByRank(d), confirmed |-> {}, final |-> FALSE]
              ELSE [proposed EXCEPT !.confirmed = @ \cup {proposed.participants[rank + 1] : rank \in said},
                                    !.final = @ \/ AllMembers' \ AllMembers # {}]
        /\ met' = IF proposed'.final THEN proposed'.number ELSE met

NoVersion == [number |-> 0, participants |-> None, confirmed |-> {}, final |-> FALSE]

Noted == Init /\ proposed = NoVersion /\ met = 0 /\ [][Next /\ Noting]_<<vars, proposed, met>>

-----------------------------------------------------------------------------
Ids == {<<i, k>> : i \in Slots, k \in 0 .. Restarts}  \* On a product, TLC would keep `held` lazy.

M == INSTANCE Meeting WITH
    Workers <- Ids,
    Sizes <- [id \in Ids |-> MinOf(id) .. MaxOf(id)],
    version <- proposed,
    held <- [id \in Ids |-> IF w[id[1]].id = id /\ id[1] \in AllMembers
                            THEN LET x == w[id[1]] IN [version |-> x.version + 1, rank |-> x.rank, world |-> x.world]
                            ELSE [version |-> 0, rank |-> -1, world |-> 0]],
    last <- met,
    closed <- store.document.closed

ImplementsMeeting == M!Spec
=============================================================================
