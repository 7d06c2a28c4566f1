----------------------------- MODULE AtomicStore -----------------------------
(**************************************************************************************************)
(* What EtcdStore promises for one key, without etcd or a network.                                *)
(*                                                                                                *)
(* Each call takes effect in one step between its start and its return, and that step fixes its   *)
(* result. Only a call that raises an error leaves its caller in doubt: it has taken effect, or   *)
(* never will, or still does so once. A wait ends if its key is written and not deleted again.    *)
(*                                                                                                *)
(* A call for several keys is one call for each of them. A number stands for its decimal digits.  *)
(* The module leaves out the errors for a value that is corrupt, too large or no number.          *)
(* AtomicStore.cfg lets TLC run it alone.                                                         *)
(**************************************************************************************************)
EXTENDS Integers

CONSTANTS
    Clients,    \* the users of the store
    Calls,      \* the calls that they may make, with the fields name, argument, expected and number
    First       \* the key's value at first

VARIABLES
    value,      \* the key's value, or Absent
    calls,      \* each client's latest call, its status, and its result
    late,       \* the calls that have raised an error, and can still take effect
    hidden      \* the clients whose set would have left no trace at some moment since its start

vars == <<value, calls, late, hidden>>

\* An absent key, which also stands for Python's None, and the empty value. Most calls take one for the other.
Absent == -1
Empty == 0
OrEmpty(v) == IF v = Absent THEN Empty ELSE v

\* get and wait take effect only when the key exists.
IsBlocked(call, v) == call.name \in {"get", "wait"} /\ v = Absent

\* The key's value after a call that has found the value v.
After(call, v) ==
    CASE call.name = "set" -> call.argument
      [] call.name = "add" -> OrEmpty(v) + call.argument
      [] call.name = "append" -> 10 * OrEmpty(v) + call.argument
      [] call.name = "compare_set" -> IF OrEmpty(v) = call.expected THEN call.argument ELSE v
      [] call.name \in {"delete_key", "discard_many"} -> Absent
      [] OTHER -> v

\* What that call returns. True is 1, and false is 0.
Result(call, v) ==
    CASE call.name \in {"check", "delete_key"} -> IF v = Absent THEN 0 ELSE 1
      [] call.name \in {"get", "add"} -> After(call, v)
      [] call.name = "compare_set" -> IF After(call, v) = Absent THEN call.expected ELSE After(call, v)
      [] OTHER -> Absent

\* At first nobody has made a call.
Call(name, argument, expected, number) == [name |-> name, argument |-> argument, expected |-> expected, number |-> number]
Init ==
    /\ value = First /\ late = {} /\ hidden = {}
    /\ calls = [i \in Clients |-> [call |-> Call("check", 0, 0, 0), status |-> "none", result |-> Absent]]

\* Client i makes a call.
Start(i) ==
    /\ calls[i].status # "pending"
    /\ \E call \in Calls : calls' = [calls EXCEPT ![i] = [call |-> call, status |-> "pending", result |-> Absent]]
    /\ hidden' = hidden \ {i}
    /\ UNCHANGED <<value, late>>

\* Does a call that changes the value from u to v hide a set? It does if it is a set or a deletion, which do not look at
\* the value that they replace, or if it leaves the value of that set.
Hides(name, u, v, set) == set.name = "set" /\ (name = "set" \/ (v # u /\ v \in {Absent, set.argument}))

\* A call changes the key.
Apply(call) ==
    /\ value' = After(call, value)
    /\ hidden' = hidden \cup {i \in Clients : Hides(call.name, value, value', calls[i].call)}

\* The call of client i takes effect, and gets the result that it will return.
TakeEffect(i) ==
    /\ calls[i].status = "pending" /\ ~IsBlocked(calls[i].call, value)
    /\ Apply(calls[i].call)
    /\ calls' = [calls EXCEPT ![i].status = "done", ![i].result = Result(calls[i].call, value)]
    /\ UNCHANGED late

\* A set may end without a write if the key has its value, or if another call has hidden it. No caller can tell: if
\* set(1) and set(2) overlap and the key ends as 2, set(1) may have taken effect directly before set(2).
TakeEffectUnseen(i) ==
    /\ calls[i].status = "pending" /\ calls[i].call.name = "set"
    /\ value = calls[i].call.argument \/ i \in hidden
    /\ calls' = [calls EXCEPT ![i].status = "done"]
    /\ UNCHANGED <<value, late, hidden>>

\* A call raises an error, before or after it has taken effect. A pending write may still be on its way.
Raise(i) ==
    /\ calls[i].status \in {"pending", "done"}
    /\ late' \in IF calls[i].status = "pending" THEN {late, late \cup {calls[i].call}} ELSE {late}
    /\ calls' = [calls EXCEPT ![i].status = "raised", ![i].result = Absent]
    /\ UNCHANGED <<value, hidden>>

\* A call takes effect after it has raised an error.
TakeEffectLate == \E call \in late : Apply(call) /\ late' = late \ {call} /\ UNCHANGED calls

\* The steps and the behaviours of the store.
Next == (\E i \in Clients : Start(i) \/ TakeEffect(i) \/ TakeEffectUnseen(i) \/ Raise(i)) \/ TakeEffectLate
Spec == Init /\ [][Next]_vars

\* No call stays pending, unless it waits for a key that is absent again and again.
NoCallStays == \A i \in Clients : []<>(calls[i].status # "pending" \/ IsBlocked(calls[i].call, value))

\* The instance of AtomicStore.cfg. It has each kind of call, because a review compares versions of this module on it.
SomeCalls ==
    {Call(name, 0, 0, 1) : name \in {"get", "wait", "check", "set", "delete_key", "discard_many"}} \cup
    {Call(name, 1, 0, 1) : name \in {"add", "append", "compare_set"}}

\* Its bounds: add would raise the value forever, one call is late at a time, and client 1 is only a rival that writes.
IsSmall ==
    /\ value <= 2
    /\ \A a, b \in late : a = b
    /\ calls[1].status = "none" \/ calls[1].call.name \in {"set", "add", "delete_key"}
TypeOK == value >= Absent /\ \A i \in Clients : calls[i].status \in {"none", "pending", "done", "raised"}
=============================================================================
