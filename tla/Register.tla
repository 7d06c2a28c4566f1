------------------------------ MODULE Register ------------------------------
(**************************************************************************************************)
(* EtcdRendezvousBackend: a compare-and-set register in one key of etcd's v2 API. PyTorch's       *)
(* dynamic rendezvous keeps its shared state there, and so does the backend rallypoint-etcd-v2.   *)
(*                                                                                                *)
(* A client is one backend object. A token is the modifiedIndex of the key. Without faults, the   *)
(* calls go like this:                                                                            *)
(*                                                                                                *)
(*   - get_state reads the key, and returns the state with its token (Get).                       *)
(*   - set_state with a token writes on the condition that the token is still current (Swap).     *)
(*   - set_state without a token reads the key (Look), and creates it if it is missing (Create).  *)
(*     It then writes the same state again, without the mark that is explained below (Confirm).   *)
(*   - If the write is not possible, set_state reads and returns the current state (Current).     *)
(*                                                                                                *)
(* A write without a reply may have taken effect, or may still do so. The client repeats it, and  *)
(* if the repetition is refused, it searches etcd's history for the first attempt (Find). It also *)
(* searches before it repeats a creation (Settle), which could otherwise take effect twice.       *)
(*                                                                                                *)
(* Two calls may write equal bytes, so each appends a mark that no other call has. PyTorch's      *)
(* tests demand that a created state has none, and dropping it changes the token. So a client     *)
(* that reads an unconfirmed creation confirms it before it returns a token (Help). The           *)
(* creator then looks up that token (FindConfirmation).                                           *)
(*                                                                                                *)
(* The module implements AtomicRegister, which says what callers can rely on. It abstracts from   *)
(* the following:                                                                                 *)
(*                                                                                                *)
(*   - One step is one etcd request, and etcd is linearizable. A read without a reply is          *)
(*     repeated, so it needs no step. A write that never arrives is a Delay without an Arrive.    *)
(*   - A search of the history is one step, and is always right. The real one takes a read and    *)
(*     some watches. It fails the call if its event is not among the 1000 that etcd keeps, and    *)
(*     takes half a second without an event to mean that a missing key was not created.           *)
(*     A creator that cannot find the confirmation of a replaced state returns a stale token.     *)
(*   - All clients write equal bytes, which is the worst case. A value only names its call, and   *)
(*     a search sees that name only if the write has a mark.                                      *)
(*   - No client of PyTorch runs beside ours. It would not help to confirm a state, so its next   *)
(*     write could be refused although the state has stayed the same.                             *)
(*   - A client keeps only a state's token. The real one takes the value from the same reply.     *)
(*   - A caller passes no token, one that cannot be an index, or the latest that it has received. *)
(*     It makes one call at a time, and a crash is a GiveUp without a further call.               *)
(*   - Time is not modelled: a call may time out, and the state may vanish, at any moment.        *)
(*   - Unless LateCreates is set, the state does not vanish while a creation is delayed or is     *)
(*     being repeated. etcd cannot tell one absence of a key from the next, so such a creation    *)
(*     can take effect twice, or after its call has reported a failure.                           *)
(*   - etcd never loses its data or its index, and only these clients write the key. So there are *)
(*     no corrupt states and no directories, and no write is refused for its size or its user.    *)
(*   - There are no other keys. Before a creation, the real backend removes those of an old run.  *)
(*   - Endpoints, the pauses between attempts, the TTL's length and base64 are left out.          *)
(*                                                                                                *)
(* Faults and calls are steps, and a constant limits the number of each kind. Throughout, x is    *)
(* the state of a client, and i its slot. The Python model in model/register/ has the same state  *)
(* graph, and the real backend runs that model.                                                   *)
(**************************************************************************************************)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS
    N,                  \* the number of clients. Each has a slot from 0 to N - 1
    Rules,              \* the names of the rules that the clients follow. PyTorch's backend has none of them
    LateCreates         \* whether the state may vanish while a creation is delayed or is being repeated

\* How often each of these may happen in one behaviour.
CONSTANTS
    Sets,               \* a client calls set_state
    Gets,               \* a client calls get_state
    LostReplies,        \* etcd handles a write, but its reply is lost
    Delays,             \* a write is held up in the network, and its sender goes on without a reply
    Vanishings,         \* the state expires, or is deleted
    GiveUps             \* a call times out

VARIABLES
    store,              \* the key's value, its modifiedIndex (0 if it is missing), and etcd's index
    effects,            \* etcd's history of writes: <<index, value, index of the replaced state or 0, has a mark>>
    c,                  \* the state of each client, with the fields of Fresh
    flying,             \* the delayed writes: each has a number of its own, and the fields of WriteOf
    left                \* how many calls and faults of each kind may still happen

\* All variables of the module.
vars == <<store, effects, c, flying, left>>

\* If a write is refused after a lost reply, the client searches etcd's history for it.
ReadBack == "read_back" \in Rules

\* The client reads before a creation, and searches for a lost creation before it repeats it.
SettleFirst == "settle_first" \in Rules

\* A token that cannot be an index counts as stale, and not as missing.
StrictTokens == "strict_tokens" \in Rules

\* The reply "not found" to a swap means that there is no state, and not that etcd has failed.
VanishedIsAbsent == "vanished_is_absent" \in Rules

\* A refused creation is repeated if the state that was in its way has vanished before it could be read.
CreateAgain == "create_again" \in Rules

\* A call appends a mark to its value, and a creator removes it again.
Marks == "marks" \in Rules

\* A client confirms another client's creation before it returns that state.
HelpToConfirm == "help_to_confirm" \in Rules

\* Each client has one of these slots.
Slots == 0 .. (N - 1)

\* These stand for Python's None as a value and as a token. The token 0 stands for all that cannot be an index.
None == <<>>
NoToken == -1

\* A value is <<its author's slot, the number of the call, the token that came with it>>.
Given(value) == value[3]

-----------------------------------------------------------------------------
(* What etcd does with a write *)

\* The write that client x sends: the index of the state that it is to replace or 0, its value, and whether it has a mark.
WriteOf(x) ==
    CASE x.pc = "create" -> [over |-> 0, value |-> x.value, marked |-> Marks]
      [] x.pc = "swap" -> [over |-> x.given, value |-> x.value, marked |-> Marks]
      [] x.pc = "confirm" -> [over |-> x.created_at, value |-> x.value, marked |-> FALSE]
      [] x.pc = "help" -> [over |-> x.created_at, value |-> x.seen, marked |-> TRUE]

\* Does the condition of a write hold? A creation needs a missing key, and any other write the state of its index.
Fits(write) == store.modified = write.over

\* The key is missing, so there is no state.
Absent == store.modified = 0

\* The store after a write of this value. Each change of the key takes etcd's next index.
Written(value) == [value |-> value, modified |-> store.index + 1, index |-> store.index + 1]

\* etcd applies a write if its condition holds, and otherwise refuses it.
Carried(write) ==
    IF Fits(write)
    THEN /\ store' = Written(write.value)
         /\ effects' = Append(effects, <<store.index + 1, write.value, store.modified, write.marked>>)
    ELSE UNCHANGED <<store, effects>>

\* All writes that etcd has applied.
Applied == {effects[k] : k \in DOMAIN effects}

\* The key holds a creation that still has its mark.
Unconfirmed == <<store.modified, store.value, 0, TRUE>> \in Applied

\* The k-th write has replaced a creation by its own value. Confirmations has all such writes.
Confirms(k) == k > 1 /\ effects[k - 1][3] = 0 /\ effects[k][3] # 0 /\ effects[k][2] = effects[k - 1][2]
Confirmations == {effects[k] : k \in {m \in DOMAIN effects : Confirms(m)}}

\* The indices of the writes that client x takes for its own: those on the state of its token, with its mark if any.
OwnWrites(x) ==
    {effects[k][1] : k \in {m \in DOMAIN effects :
        /\ effects[m][3] = IF x.given = NoToken THEN 0 ELSE x.given
        /\ Marks => effects[m][4] /\ effects[m][2] = x.value}}

\* Has the write of client x taken effect, and at which index did it first do so?
Found(x) == OwnWrites(x) # {}
FoundAt(x) == CHOOSE index \in OwnWrites(x) : \A other \in OwnWrites(x) : index <= other

-----------------------------------------------------------------------------
(* What a client decides (model/register/operation.py) *)

\* A client before its first call.
Fresh ==
    [pc |-> "idle",         \* which request comes next
     token |-> NoToken,     \* the latest token that the client has received
     value |-> None,        \* the value that set_state is to write
     given |-> NoToken,     \* the token that was passed to set_state
     unsure |-> FALSE,      \* whether an earlier attempt of this write may have taken effect
     result |-> "",         \* how the latest call has ended, as TypeOK lists it
     created_at |-> 0,      \* the index of the creation that the client is confirming
     seen |-> None]         \* the value of that creation, if the client has only read it

\* The call returns to its caller, with this result and this token.
Ended(x, result, token) ==
    [x EXCEPT !.pc = "idle", !.token = token, !.unsure = FALSE, !.result = result, !.created_at = 0, !.seen = None]

\* The client goes on with another request.
At(x, pc) == [x EXCEPT !.pc = pc]

\* The first request of set_state depends on its token. A token that cannot be an index needs no write.
Begun(x, value, given) ==
    [Fresh EXCEPT !.token = x.token, !.value = value, !.given = given,
        !.pc = IF given > 0 THEN "swap"
               ELSE IF given = 0 /\ StrictTokens THEN "current"
               ELSE IF SettleFirst THEN "look" ELSE "create"]

\* A write has got no reply. The client repeats it at once, but first searches for a creation.
Lost(x) ==
    IF x.pc = "help" THEN x
    ELSE [x EXCEPT !.unsure = TRUE, !.pc = IF @ = "create" /\ SettleFirst THEN "settle" ELSE @]

\* etcd has refused the write. After a lost reply, the reason may be that the first attempt has succeeded.
Refused(x) ==
    IF x.pc = "swap" /\ Absent /\ ~VanishedIsAbsent THEN Ended(x, "error", x.token)
    ELSE At(x, IF x.unsure /\ ReadBack THEN "find" ELSE "current")

\* The write has taken effect at this index. That ends the call, unless a creation must lose its mark.
Won(x, result, index) ==
    IF Marks /\ x.given <= 0 THEN [x EXCEPT !.pc = "confirm", !.created_at = index] ELSE Ended(x, result, index)

\* The client gets the reply to its write.
OnWrite(x) == IF Fits(WriteOf(x)) THEN Won(x, "written", store.index + 1) ELSE Refused(x)

\* The write has succeeded if etcd's history has it. If not, the client goes on at `otherwise`.
OnFind(x, otherwise) ==
    IF Found(x) THEN Won(x, "found", FoundAt(x)) ELSE At(x, otherwise)

\* The creation has succeeded in any case. If the confirmation is refused, only the token is unknown.
OnConfirm(x) == IF Fits(WriteOf(x)) THEN Ended(x, "written", store.index + 1) ELSE At(x, "find_confirmation")

\* Without a confirmation the state is gone, so the creation's own index is as stale as any token of it.
OnFindConfirmation(x) ==
    LET found == {write \in Confirmations : write[3] = x.created_at}
    IN  Ended(x, "found", IF found = {} THEN x.created_at ELSE (CHOOSE write \in found : TRUE)[1])

\* The helper reads again. Whatever the reply, the creation is no longer unconfirmed.
OnHelp(x) == [x EXCEPT !.pc = IF x.value = None THEN "get" ELSE "current", !.created_at = 0, !.seen = None]

\* The call ends with what a read has found, unless that state has yet to get its lasting token.
OnRead(x, result) ==
    IF Absent THEN Ended(x, "absent", NoToken)
    ELSE IF Unconfirmed /\ HelpToConfirm
    THEN [x EXCEPT !.pc = "help", !.created_at = store.modified, !.seen = store.value]
    ELSE Ended(x, result, store.modified)

\* The client returns the state that is in the way of its write. If there is none, only a write with a token has failed.
OnCurrent(x) == IF Absent /\ x.given = NoToken /\ CreateAgain THEN At(x, "create") ELSE OnRead(x, "refused")

-----------------------------------------------------------------------------
(* Calls and requests *)

\* The step uses up one call or fault of this kind.
Pay(what) == left[what] > 0 /\ left' = [left EXCEPT ![what] = @ - 1]

\* Client i gets the state x.
Become(i, x) == c' = [c EXCEPT ![i] = x]

\* The step changes neither etcd nor the network.
Quiet == UNCHANGED <<store, effects, flying>>

\* An idle client calls get_state.
StartGet(i) ==
    /\ c[i].pc = "idle"
    /\ Pay("gets")
    /\ Become(i, [Fresh EXCEPT !.pc = "get", !.token = c[i].token])
    /\ Quiet

\* An idle client calls set_state with a value that names this call, and with no token, an impossible one, or its latest.
StartSet(i) ==
    /\ c[i].pc = "idle"
    /\ Pay("sets")
    /\ \E given \in {NoToken, 0, c[i].token} : Become(i, Begun(c[i], <<i, left.sets, given>>, given))
    /\ Quiet

\* get_state reads the key, and returns what it finds.
Get(i) == c[i].pc = "get" /\ Become(i, OnRead(c[i], "read")) /\ Quiet /\ UNCHANGED left

\* set_state without a token reads the key. The real client notes etcd's index, from which a search would start.
Look(i) ==
    /\ c[i].pc = "look"
    /\ Become(i, At(c[i], IF Absent THEN "create" ELSE "current"))
    /\ Quiet /\ UNCHANGED left

\* etcd handles the write that client i sends.
Write(i) == Carried(WriteOf(c[i])) /\ UNCHANGED flying

\* The client creates the key unless it exists, and gets the reply.
Create(i) == c[i].pc = "create" /\ Write(i) /\ Become(i, OnWrite(c[i])) /\ UNCHANGED left

\* The client replaces the state of its token, and gets the reply.
Swap(i) == c[i].pc = "swap" /\ Write(i) /\ Become(i, OnWrite(c[i])) /\ UNCHANGED left

\* The client searches for its creation that got no reply, and repeats the creation only if it finds none.
Settle(i) == c[i].pc = "settle" /\ Become(i, OnFind(c[i], "create")) /\ Quiet /\ UNCHANGED left

\* The repetition of a write was refused, so the client searches for the earlier attempts.
Find(i) == c[i].pc = "find" /\ Become(i, OnFind(c[i], "current")) /\ Quiet /\ UNCHANGED left

\* The write was not possible, so the client reads the state that it has to return.
Current(i) == c[i].pc = "current" /\ Become(i, OnCurrent(c[i])) /\ Quiet /\ UNCHANGED left

\* The creator replaces its state by the same one without the mark, and gets the reply.
Confirm(i) == c[i].pc = "confirm" /\ Write(i) /\ Become(i, OnConfirm(c[i])) /\ UNCHANGED left

\* The confirmation was refused, so the creator searches for a helper's, or for its own earlier attempt.
FindConfirmation(i) == c[i].pc = "find_confirmation" /\ Become(i, OnFindConfirmation(c[i])) /\ Quiet /\ UNCHANGED left

\* The client confirms the creation that it has read, and gets the reply. It keeps the mark.
Help(i) == c[i].pc = "help" /\ Write(i) /\ Become(i, OnHelp(c[i])) /\ UNCHANGED left

-----------------------------------------------------------------------------
(* Faults *)

\* The next request of client i is a write.
Writing(i) == c[i].pc \in {"create", "swap", "confirm", "help"}

\* etcd applies or refuses a write, but the client gets no reply.
LoseReply(i) == Writing(i) /\ Pay("lost_replies") /\ Write(i) /\ Become(i, Lost(c[i]))

\* A write is held up in the network. To the client, this looks like a lost reply.
Delay(i) ==
    /\ Writing(i)
    /\ Pay("delays")
    /\ LET write == WriteOf(c[i])
       IN  flying' = flying \cup {[number |-> left.delays, over |-> write.over, value |-> write.value, marked |-> write.marked]}
    /\ Become(i, Lost(c[i]))
    /\ UNCHANGED <<store, effects>>

\* The call times out and raises RendezvousConnectionError. Its delayed writes stay in the network.
GiveUp(i) ==
    /\ c[i].pc # "idle"
    /\ Pay("give_ups")
    /\ Become(i, Ended(c[i], "unknown", c[i].token))
    /\ Quiet

\* A delayed write reaches etcd. Nobody waits for its reply any more.
Arrive ==
    \E late \in flying :
        /\ Carried(late)
        /\ flying' = flying \ {late}
        /\ UNCHANGED <<c, left>>

\* A creation is delayed, or a client is about to repeat one.
Creating ==
    \/ \E late \in flying : late.over = 0
    \/ \E i \in Slots : c[i].pc = "create" /\ c[i].unsure

\* The state expires, or somebody deletes it.
Vanish ==
    /\ ~Absent
    /\ Creating => LateCreates
    /\ Pay("vanishings")
    /\ store' = [value |-> None, modified |-> 0, index |-> store.index + 1]
    /\ UNCHANGED <<effects, c, flying>>

-----------------------------------------------------------------------------
\* At first there is no state, and all clients are idle.
Init ==
    /\ store = [value |-> None, modified |-> 0, index |-> 0]
    /\ effects = <<>>
    /\ c = [i \in Slots |-> Fresh]
    /\ flying = {}
    /\ left = [sets |-> Sets, gets |-> Gets, lost_replies |-> LostReplies, delays |-> Delays,
               vanishings |-> Vanishings, give_ups |-> GiveUps]

\* Each action has a line of its own, so that TLC names it in a counterexample.
Next ==
    \/ \E i \in Slots : StartGet(i)
    \/ \E i \in Slots : StartSet(i)
    \/ \E i \in Slots : Get(i)
    \/ \E i \in Slots : Look(i)
    \/ \E i \in Slots : Create(i)
    \/ \E i \in Slots : Swap(i)
    \/ \E i \in Slots : Settle(i)
    \/ \E i \in Slots : Find(i)
    \/ \E i \in Slots : Current(i)
    \/ \E i \in Slots : Confirm(i)
    \/ \E i \in Slots : FindConfirmation(i)
    \/ \E i \in Slots : Help(i)
    \/ \E i \in Slots : LoseReply(i)
    \/ \E i \in Slots : Delay(i)
    \/ \E i \in Slots : GiveUp(i)
    \/ Arrive
    \/ Vanish

\* The behaviours of the register, without any fairness.
Spec == Init /\ [][Next]_vars

\* The requests of client i that get a reply.
Progress(i) ==
    \/ Get(i) \/ Look(i) \/ Create(i) \/ Swap(i) \/ Settle(i) \/ Find(i) \/ Current(i)
    \/ Confirm(i) \/ FindConfirmation(i) \/ Help(i)

\* Each client keeps going. No call and no fault has to happen, and their budgets make the faults stop.
Fair == Spec /\ \A i \in Slots : WF_vars(Progress(i))

-----------------------------------------------------------------------------
(* What must hold (spec/register.py) *)

\* The values that etcd has stored so far.
Values == {effects[k][2] : k \in DOMAIN effects}

\* The indices in the history grow, and each client is at a known request, or idle with a known result.
\* "found" is a success that a search has shown, "absent" returns None, and "unknown" is a timeout. "error" is a
\* connection error although etcd has answered.
TypeOK ==
    /\ \A k \in DOMAIN effects : \A m \in DOMAIN effects : k < m => effects[k][1] < effects[m][1]
    /\ \A i \in Slots :
        /\ c[i].pc \in
            {"idle", "get", "look", "create", "swap", "settle", "find", "current", "confirm", "find_confirmation", "help"}
        /\ c[i].pc = "idle" => c[i].result \in
            {"", "written", "found", "refused", "absent", "error", "unknown", "read"}

\* A write takes effect at most once, and only on what its author has seen: the state of its token, or none.
NoLostUpdate ==
    /\ Cardinality(Values) = Cardinality(Applied \ Confirmations)
    /\ \A write \in Applied \ Confirmations :
        write[3] = IF Given(write[2]) = NoToken THEN 0 ELSE Given(write[2])

\* A write that has a token, however wrong, never creates a state.
TokenNeverCreates ==
    \A k \in DOMAIN effects : effects[k][3] # 0 \/ Given(effects[k][2]) = NoToken

\* Unless it times out, set_state reports success if and only if its write has taken effect.
OwnWriteIsSuccess ==
    \A i \in Slots :
        c[i].value # None /\ c[i].result \notin {"", "unknown"} =>
            (c[i].value \in Values <=> c[i].result \in {"written", "found"})

\* No client holds a token that a confirmation has made stale, although its state has stayed the same.
OneTokenPerState == \A write \in Confirmations : \A i \in Slots : c[i].token # write[3]

\* A state that has vanished is reported as missing, and never as a connection error.
VanishedIsTold == \A i \in Slots : c[i].result # "error"

\* A write without a token never returns None: it creates the state, or returns the one that exists.
CreationReturnsState == \A i \in Slots : ~(c[i].result = "absent" /\ c[i].value # None /\ c[i].given = NoToken)

\* A call ends without a result only if it has timed out. Without this, giving up would satisfy EventuallyReturns.
StopHasCause ==
    \A i \in Slots :
        c[i].result = "unknown" => Cardinality({k \in Slots : c[k].result = "unknown"}) <= GiveUps - left.give_ups

\* Some call has not returned yet.
SomeCallRuns ==
    \E i \in Slots :
        c[i].pc \in {"get", "look", "create", "swap", "settle", "find", "current", "confirm", "find_confirmation", "help"}

\* Once the faults stop, each call returns.
EventuallyReturns == SomeCallRuns ~> \A i \in Slots : c[i].pc = "idle"

-----------------------------------------------------------------------------
(* The refinement of AtomicRegister. A write takes effect when etcd applies it, whether or not its client learns of *)
(* that. A read, or a write that fails, takes effect with the call's last read.                                     *)

\* A confirmation changes nothing in the atomic register, where its state keeps the index of the creation.
\* No other change of the key comes between the two.
TokenOf(index) == IF index > 1 /\ \E k \in DOMAIN effects : Confirms(k) /\ effects[k][1] = index THEN index - 1 ELSE index

\* The state that the k-th write has stored, as AtomicRegister has it.
StateOf(k) == [value |-> effects[k][2], token |-> effects[k][IF Confirms(k) THEN 3 ELSE 1]]

\* The state that was written at this index. The outer set makes TLC evaluate the argument only once.
StateAt(index) ==
    CHOOSE state \in {IF \E k \in DOMAIN effects : effects[k][1] = at
                      THEN StateOf(CHOOSE k \in DOMAIN effects : effects[k][1] = at)
                      ELSE [value |-> None, token |-> NoToken] : at \in {index}} : TRUE

\* The latest call of client x. Once it has ended, only what the client returns to its caller counts.
CallOf(x) ==
    LET Call(status, index) ==
            [arguments |-> [value |-> x.value, token |-> TokenOf(x.given)], status |-> status, returns |-> StateAt(index)]
    IN  CASE x.pc # "idle" -> IF Found(x) THEN Call("written", FoundAt(x)) ELSE Call("pending", NoToken)
          [] x.result = "" -> Call("none", NoToken)
          [] x.result = "found" -> Call("written", x.token)
          [] x.result = "absent" -> Call(IF x.value = None THEN "read" ELSE "refused", NoToken)
          [] x.result = "unknown" -> Call("unknown", NoToken)
          [] OTHER -> Call(x.result, x.token)

\* The delayed writes that have outlived their calls, and that would still change the state.
Abandoned ==
    {late \in flying :
        Fits(late) /\ late.value # store.value /\ \A i \in Slots : c[i].pc = "idle" \/ c[i].value # late.value}

\* The atomic register that the variables of this module stand for.
Atomic == INSTANCE AtomicRegister WITH
    Clients <- Slots,
    Values <- Slots \X Nat \X Int,
    state <- [value |-> store.value, token |-> IF Absent THEN NoToken ELSE StateOf(Len(effects)).token],
    last <- IF effects = <<>> THEN 0 ELSE StateOf(Len(effects)).token,
    calls <- [i \in Slots |-> CallOf(c[i])],
    late <- {[value |-> write.value, token |-> TokenOf(Given(write.value))] : write \in Abandoned}

\* Each step is a step of the atomic register, or changes nothing that it speaks of.
ImplementsAtomicRegister == Atomic!Spec

-----------------------------------------------------------------------------
(* What must be violated, to show that the situations which the invariants are about can be reached *)

\* No write is refused because its token is out of date.
NeverStale == \A i \in Slots : ~(c[i].result = "refused" /\ c[i].given > 0)

\* No token is used after its state has vanished.
NeverVanished == \A i \in Slots : ~(c[i].result = "absent" /\ c[i].given > 0)

\* No client finds its write in etcd's history.
NeverFound == \A i \in Slots : c[i].result # "found"

\* No write takes effect although its call times out.
NeverLate == \A i \in Slots : ~(c[i].result = "unknown" /\ c[i].value \in Values)
=============================================================================
