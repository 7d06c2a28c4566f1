---- MODULE MCMeeting ----
\* Two nodes form up to two groups, one after the other. One of the nodes accepts only a world size of 2.
\* Expected: it holds.
EXTENDS Meeting, FiniteSets

CONSTANTS
    Choosy,         \* the node that needs all others
    LastNumber      \* the highest number of a version

MCSizes == [x \in Workers |-> IF x = Choosy THEN {Cardinality(Workers)} ELSE 1 .. Cardinality(Workers)]

\* Versions is infinite. TLC needs a finite part of it.
MCVersions ==
    [number : 0 .. LastNumber,
     participants : UNION {[1 .. n -> Workers] : n \in 0 .. Cardinality(Workers)},
     confirmed : SUBSET Workers,
     final : BOOLEAN]
====
