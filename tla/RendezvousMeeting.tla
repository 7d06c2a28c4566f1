------------------------- MODULE RendezvousMeeting -------------------------
(***************************************************************************)
(* Rendezvous implements Meeting: each of its steps is one of Meeting's,   *)
(* or changes nothing that Meeting speaks of.  M says what stands for what.*)
(* The variables below only remember; they do not change what can happen.  *)
(***************************************************************************)
EXTENDS RendezvousPyTorch

VARIABLES
    took,       \* who took each place of the document: PyTorch's workers do not write it down
    said,       \* who of them has confirmed: who dies takes its "ready" with it
    top         \* the highest number of a final version

\* What a step of worker x adds to them, or one of nobody.
Noting(x) ==
    LET d == store'.doc
    IN  /\ took' = [k \in 1 .. d.size |-> IF d.owners[k] # None THEN d.owners[k]
                                          ELSE IF k \in DOMAIN took THEN took[k] ELSE x.id]
        /\ said' = IF ~d.frozen THEN {}
                   ELSE said \cup {key[3] : key \in {k \in store'.ready : k[2] = d.version}}
                             \cup (IF d.keeps # store.doc.keeps THEN {x.id} ELSE {})
        /\ top' = IF d.status = "final" /\ d.version > top THEN d.version ELSE top

NextNoted ==
    \/ \E i \in Slots : (Progress(i) \/ LastCallOver(i) \/ OthersStay(i) \/ Mishap(i) \/ Rejoin(i)) /\ Noting(w[i])
    \/ Arrive /\ Noting(Blank(Leader(store.doc)))  \* Of our nodes, only the leader confirms.
    \/ (ExpireKey \/ LoseLease \/ ExpireDocument \/ LoseRun) /\ Noting(None)

Noted == Init /\ took = <<>> /\ said = {} /\ top = 0 /\ [][NextNoted]_<<vars, took, said, top>>

-----------------------------------------------------------------------------
Ids == {<<i, k>> : i \in Slots, k \in 0 .. (Restarts + Rejoins)}  \* On a product, TLC would keep `held` lazy.
Inside(id) == {i \in Slots : w[i].id = id /\ w[i].pc \in {"member", "publish_address", "await_address"}}

M == INSTANCE Meeting WITH
    Workers <- Ids,
    Sizes <- [id \in Ids |-> IF id[1] \in Others THEN OtherMin .. OtherMax ELSE Min .. Max],
    version <- IF store.doc.frozen
               THEN [number |-> store.doc.version, participants |-> took, confirmed |-> said,
                     final |-> store.doc.waiting # -1]
               ELSE [number |-> 0, participants |-> <<>>, confirmed |-> {}, final |-> FALSE],
    held <- [id \in Ids |-> IF Inside(id) = {} THEN [version |-> 0, rank |-> -1, world |-> 0]
                            ELSE LET x == w[id[1]] IN [version |-> x.version, rank |-> x.rank, world |-> x.world]],
    last <- top,
    closed <- hist.closed

ImplementsMeeting == M!Spec
=============================================================================
