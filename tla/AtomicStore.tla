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
    sets        \* how many calls of set have written. Each call notes this number when it begins

vars == <<value, calls, late, sets>>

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
Init == value = First /\ late = {} /\ sets = 0 /\ \A i \in Clients : calls[i].status = "none"

\* Client i makes a call.
Start(i) ==
    /\ calls[i].status # "pending" /\ calls'[i].call \in Calls
    /\ calls' = [calls EXCEPT ![i] = [call |-> calls'[i].call, began |-> sets, status |-> "pending", result |-> Absent]]
    /\ UNCHANGED <<value, late, sets>>

\* A call changes the key.
Apply(call) == value' = After(call, value) /\ sets' = IF call.name = "set" THEN sets + 1 ELSE sets

\* The call of client i takes effect, and gets the result that it will return.
TakeEffect(i) ==
    /\ calls[i].status = "pending" /\ ~IsBlocked(calls[i].call, value)
    /\ Apply(calls[i].call)
    /\ calls' = [calls EXCEPT ![i].status = "done", ![i].result = Result(calls[i].call, value)]
    /\ UNCHANGED late

\* A set may end without a write if the key has its value, or if another set has written since its start. No caller can
\* tell: if set(1) and set(2) overlap and the key ends as 2, set(1) may have taken effect directly before set(2).
TakeEffectUnseen(i) ==
    /\ calls[i].status = "pending" /\ calls[i].call.name = "set"
    /\ value = calls[i].call.argument \/ sets > calls[i].began
    /\ calls' = [calls EXCEPT ![i].status = "done"]
    /\ UNCHANGED <<value, late, sets>>

\* A call raises an error, before or after it has taken effect. A pending write may still be on its way.
Raise(i) ==
    /\ calls[i].status \in {"pending", "done"}
    /\ late' \in IF calls[i].status = "pending" THEN {late, late \cup {calls[i].call}} ELSE {late}
    /\ calls' = [calls EXCEPT ![i].status = "raised", ![i].result = Absent]
    /\ UNCHANGED <<value, sets>>

\* A call takes effect after it has raised an error.
TakeEffectLate == \E call \in late : Apply(call) /\ late' = late \ {call} /\ UNCHANGED calls

\* The steps and the behaviours of the store.
Next == (\E i \in Clients : Start(i) \/ TakeEffect(i) \/ TakeEffectUnseen(i) \/ Raise(i)) \/ TakeEffectLate
Spec == Init /\ [][Next]_vars

\* No call stays pending, unless it waits for a key that is absent again and again.
NoCallStays == \A i \in Clients : []<>(calls[i].status # "pending" \/ IsBlocked(calls[i].call, value))
=============================================================================
