------------------------------ MODULE Recorded ------------------------------
(* Recorded runs, as trace.py hands them to the Trace module of a protocol. *)
EXTENDS Integers, Sequences, TLC

CONSTANTS
    Events,     \* all different events; a trace refers to them by number
    Traces,     \* [parameters |-> a number of the generated module, events |-> numbers of Events]
    Diagnose

VARIABLES
    trace,      \* which trace this behaviour explains
    pos         \* its next event

Here == Traces[trace].events
Event == Events[Here[pos]]

Unless(holds, name) == IF holds THEN {} ELSE {name}

\* TRUE if nothing is wrong; says what is, if asked to.
Right(workers, wrong) ==
    IF wrong = {} THEN TRUE
    ELSE Diagnose /\ PrintT("wrong " \o ToString(<<trace, pos, workers[Event.slot].pc, wrong>>)) /\ FALSE

\* The last conjunct of a step that explains the event.
Explained == pos' = pos + 1 /\ UNCHANGED trace /\ (pos' > Len(Here) => PrintT("accepted " \o ToString(trace)))
=============================================================================
