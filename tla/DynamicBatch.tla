---------------------------- MODULE DynamicBatch ----------------------------
(**************************************************************************************************)
(* Dynamic with one more action: a node that enters or leaves a round writes the same change for  *)
(* other nodes, too. A large job needs far fewer writes that way.                                 *)
(*                                                                                                *)
(* Safety must not depend on who is in a batch, so here the others need not even have asked. The  *)
(* writer keeps its pc, as after a lost reply, and LostReplies limits the number of batches.      *)
(**************************************************************************************************)
EXTENDS DynamicVariants

\* How many nodes of a batch may enter a round that is not complete.
BatchRoom(x, d) == MaxOf(x.id) - Count(d)
RoomForAll(x, d) == N

Named(d, ids) == [d EXCEPT !.waiting = @ \ ids, !.spares = @ \ ids, !.beating = @ \cup ids]

\* Those that have left a complete round get their places first.
Batched(x, now, ids) ==
    LET leaving == IF now.complete THEN ids \cap Inside(now) ELSE {}
        asking == leaving \cup (ids \ Inside(now))
        Ahead(a, b) == IF (a \in leaving) = (b \in leaving) THEN Before(a, b) ELSE a \in leaving
        rest == Without(now, leaving, MinOf(x.id))
        d == IF asking \subseteq rest.beating THEN rest ELSE [rest EXCEPT !.bounds = <<MinOf(x.id), MaxOf(x.id)>>]
        entering == {id \in asking : ~d.complete /\ Cardinality({a \in asking : Ahead(a, id)}) < BatchRoom(x, d)}
        count == Count(d) + Cardinality(entering)
        joined == [Named(d, asking) EXCEPT !.participants = @ \cup {<<id, 0>> : id \in entering},
                                           !.last_call = @ \/ (Count(d) < MinOf(x.id) /\ MinOf(x.id) <= count)]
        after == IF ~d.complete /\ count >= MaxOf(x.id) THEN Completed(joined, count) ELSE joined
    IN  IF count < MaxOf(x.id) THEN [after EXCEPT !.waiting = @ \cup (asking \ entering)]
        ELSE [after EXCEPT !.spares = @ \cup (asking \ entering)]

Batch(i) ==
    /\ IsAt(i, "enter") \/ IsAt(i, "leave")
    /\ Reaches(i) /\ w[i].seen = View(store.document, {}) /\ Pay("lost_replies")
    /\ \E slots \in SUBSET {j \in Slots \ (Theirs \cup {i}) : (j \in Others) = (i \in Others)} \ {{}} :
          \E d \in {Batched(w[i], store.document, {w[i].id} \cup {<<j, 0>> : j \in slots})} :
              store' = Apply(store, Swap(store.document, d)) /\ UNCHANGED w /\ hist' = Remember(store')

BatchNext ==
    \/ Next
    \/ \E i \in Slots : Batch(i)

BatchSpec == Init /\ [][BatchNext]_vars
=============================================================================
