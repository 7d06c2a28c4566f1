---------------------------- MODULE JobVariants ----------------------------
(***************************************************************************)
(* What stands in for a rule of Job that is taken away.  manifest_job.toml *)
(* says which operator replaces which.  Twin of model/job/variants.py.     *)
(***************************************************************************)
EXTENDS Job

Always(x) == TRUE
Never(x) == FALSE
NoReplacement(streak, call) == FALSE
AsItIs(r) == r
OrderByName(offers) == SortedBy(Names(offers), [i \in Slots |-> i])
ReserveNothing(r, call) == [r EXCEPT !.expected = call.available]
AnyoneIsGone(call) == call.available < Len(store.members)
AnyoneHasFinished(call) == call.finished # {}

AssumeEqualNodes(ordered, i) ==
    LET first == RankIn(ordered, i) * WorkerCount(i)
        world == Len(ordered) * WorkerCount(i)
    IN  [group_rank |-> RankIn(ordered, i), group_world_size |-> Len(ordered),
         first_rank |-> first, world_size |-> world, first_role_rank |-> first, role_world_size |-> world]
=============================================================================
