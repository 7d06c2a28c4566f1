--------------------------- MODULE AtomicRegister ---------------------------
(**************************************************************************************************)
(* What get_state and set_state of a rendezvous backend promise, without a store or a network.    *)
(*                                                                                                *)
(* There is one state with a token, or none. Each call takes effect in one step between its start *)
(* and its end, and that step fixes its result. A write succeeds if and only if its token is that *)
(* of the current state. Only a call that times out leaves its caller in doubt: its write has     *)
(* taken effect, or never will, or still does so before the state changes in any other way.       *)
(*                                                                                                *)
(* The module leaves out liveness, and the errors for a state that is corrupt or too large.       *)
(**************************************************************************************************)
EXTENDS Integers

CONSTANTS
    Clients,    \* the users of the register
    Values      \* what they may write

VARIABLES
    state,      \* the value and its token, or NoState
    last,       \* the highest token that a state has had
    calls,      \* each client's latest call: its arguments, its status, and the state that it returns
    late        \* the arguments of the writes that have timed out, and can still take effect

vars == <<state, last, calls, late>>

\* A missing state has the token that a caller passes to create one. A read has no arguments.
NoToken == -1
NoState == [value |-> <<>>, token |-> NoToken]
NoArguments == NoState

\* At first there is no state, and nobody has made a call.
Init ==
    /\ state = NoState /\ last = 0 /\ late = {}
    /\ calls = [i \in Clients |-> [arguments |-> NoArguments, status |-> "none", returns |-> NoState]]

\* Client i calls get_state, or set_state with any value and any token.
Start(i) ==
    /\ calls[i].status # "pending"
    /\ LET arguments == calls'[i].arguments
       IN  /\ arguments = NoArguments \/ arguments \in [value : Values, token : Int]
           /\ calls' = [calls EXCEPT ![i] = [arguments |-> arguments, status |-> "pending", returns |-> NoState]]
    /\ UNCHANGED <<state, last, late>>

\* The call of client i gets its result.
Decide(i, status, returns) == calls' = [calls EXCEPT ![i].status = status, ![i].returns = returns]

\* The value becomes the state, with a token that no state has had. So all late writes are stale.
Store(value) == last' \in Nat /\ last' > last /\ state' = [value |-> value, token |-> last'] /\ late' = {}

\* A read returns the current state.
Read(i) ==
    /\ calls[i].status = "pending" /\ calls[i].arguments = NoArguments
    /\ Decide(i, "read", state) /\ UNCHANGED <<state, last, late>>

\* A write with the current token replaces the state. Any other write returns the current state.
CompareAndSet(i) ==
    /\ calls[i].status = "pending" /\ calls[i].arguments # NoArguments
    /\ IF calls[i].arguments.token = state.token
       THEN Store(calls[i].arguments.value) /\ Decide(i, "written", state')
       ELSE Decide(i, "refused", state) /\ UNCHANGED <<state, last, late>>

\* A call raises an error, before or after it has taken effect. A pending write may still be on its way.
TimeOut(i) ==
    LET write == calls[i].arguments
        mayArrive == calls[i].status = "pending" /\ write # NoArguments /\ write.token = state.token
    IN  /\ calls[i].status \in {"pending", "written"}
        /\ late' \in IF mayArrive THEN {late, late \cup {write}} ELSE {late}
        /\ Decide(i, "unknown", NoState) /\ UNCHANGED <<state, last>>

\* A write takes effect after its call has timed out.
WriteLate == \E write \in late : Store(write.value) /\ UNCHANGED calls

\* The state expires, or somebody deletes it.
Vanish == state # NoState /\ state' = NoState /\ late' = {} /\ UNCHANGED <<last, calls>>

\* The steps and the behaviours of the register.
Next == (\E i \in Clients : Start(i) \/ Read(i) \/ CompareAndSet(i) \/ TimeOut(i)) \/ WriteLate \/ Vanish
Spec == Init /\ [][Next]_vars
=============================================================================
