------------------------- MODULE Rendezvous3Meeting ------------------------
(**************************************************************************************************)
(* Rendezvous3 implements Meeting: each of its steps is a step of Meeting, or changes none of     *)
(* Meeting's variables. M is the refinement mapping. The variable below is a history variable,    *)
(* which does not restrict the steps.                                                             *)
(**************************************************************************************************)
EXTENDS Rendezvous3Variants

VARIABLE said   \* who has confirmed the document's list: who dies takes its confirmation with it

Noting ==
    LET d == store'.doc
    IN  said' = CASE d.status = "frozen" ->
                         {c[1] : c \in {c \in store'.confirmed : c[2] = d.modified}}
                             \cup (IF d.modified = store.doc.modified THEN said ELSE {})
                  [] d.status = "final" -> said \cup {d.leader}
                  [] OTHER -> {}

Noted == Init /\ said = {} /\ [][Next /\ Noting]_<<vars, said>>

-----------------------------------------------------------------------------
Ids == {<<i, k>> : i \in Slots, k \in 0 .. (Restarts + Rejoins)}  \* On a product, TLC would keep `held` lazy.

M == INSTANCE Meeting WITH
    Workers <- Ids,
    Sizes <- [id \in Ids |-> MinOf(id) .. MaxOf(id)],
    version <- IF store.doc.status \in {"frozen", "final"}
               THEN [number |-> Number(store.doc), participants |-> store.doc.members, confirmed |-> said,
                     final |-> store.doc.status = "final"]
               ELSE [number |-> 0, participants |-> <<>>, confirmed |-> {}, final |-> FALSE],
    held <- [id \in Ids |-> IF w[id[1]].id = id /\ w[id[1]].pc = "member"
                            THEN LET x == w[id[1]] IN [version |-> x.version, rank |-> x.rank, world |-> x.world]
                            ELSE [version |-> 0, rank |-> -1, world |-> 0]],
    last <- hist.published,
    closed <- store.closed # None

ImplementsMeeting == M!Spec
=============================================================================
