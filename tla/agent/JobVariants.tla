---------------------------- MODULE JobVariants ----------------------------
(***************************************************************************)
(* What stands in for a rule of Job that is taken away.  manifest_job.toml *)
(* says which operator replaces which.  Twin of model/agent/job/variants.py.     *)
(***************************************************************************)
EXTENDS Job

Always(x) == TRUE
Never(x) == FALSE
No == FALSE
NoReplacement(streak, call) == FALSE
AsItIs(r) == r
OrderByName(offers) == [i \in Names(offers) |-> i]
ReserveNothing(r, call) == [r EXCEPT !.expected = call.available]
AnyoneIsGone(call) == call.available < Len(call.members)
AnyoneHasFinished(call) == call.finished # {}
AnySize(available) == IF available < Max THEN available ELSE Max
BlameTheFirst(first) == [node |-> first, certain |-> TRUE]

AssumeEqualNodes(rank, i) ==
    LET first == rank[i] * WorkerCount(i)
        world == Cardinality(DOMAIN rank) * WorkerCount(i)
    IN  [group_rank |-> rank[i], group_world_size |-> Cardinality(DOMAIN rank),
         first_rank |-> first, world_size |-> world, first_role_rank |-> first, role_world_size |-> world]
=============================================================================
