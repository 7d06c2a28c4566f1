-------------------------------- MODULE Store --------------------------------
(**************************************************************************************************)
(* EtcdStore: the requests of its calls on one key, for etcd's v2 API and for its v3 API.         *)
(*                                                                                                *)
(* A token is the index of the key's last write. A call reads the key (Read), and get and wait    *)
(* watch an absent one (Watch). It writes on the condition that the token is still current        *)
(* (Write), or else starts over. On v3, set does not read first. On v2, it ends early if another  *)
(* set has superseded it, and a deletion writes a tombstone, so that no token ever comes back.    *)
(* A set that is refused too often writes once without a condition, so that it is not starved.    *)
(* If that write gets no reply, the call raises an error.                                         *)
(*                                                                                                *)
(* After a write without a reply, the client searches for its mark (Find). On v2, it first        *)
(* repeats the write until that is refused. The mark is then in the value or in etcd's history.   *)
(* If etcd has forgotten that, the call raises an error. On v3, each write depends on a key of    *)
(* its writer, the fence, and leaves its mark there. The search changes the fence.                *)
(*                                                                                                *)
(* The module implements AtomicStore, which says what callers can rely on. It assumes that a      *)
(* tombstone outlasts the creations before it (OutlastsCreations), and abstracts from this:       *)
(*                                                                                                *)
(*   - One step is one etcd request, and etcd is linearizable. A read without a reply is          *)
(*     repeated, so it needs no step. A write that never arrives is a Delay without an Arrive.    *)
(*   - A search on v2 is one step. The real one takes a read and some watches. A watch on v3      *)
(*     begins now, and is followed by a read.                                                     *)
(*   - discard_many leaves no tombstone, so it is only for keys that nobody writes any more. It   *)
(*     is not among the default Names, and store-discard-beside-writer shows what can happen.     *)
(*   - Time is not modelled: a call may time out at any moment, and a crash is a GiveUp without a *)
(*     further call. A client makes one call at a time; real threads have a fence each.           *)
(*   - etcd never loses its data, and only tombstones expire. Queues are keys with other          *)
(*     operations. Other keys, calls for many keys, endpoints and base64 are left out.            *)
(*                                                                                                *)
(* Faults and calls are steps, and a constant limits the number of each kind. Throughout, x is    *)
(* the state of a client, i its slot, and e a state of etcd. The Python model in model/store/ has *)
(* the same state graph, and the real store runs that model.                                      *)
(**************************************************************************************************)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS
    N,                  \* the number of clients. Each has a slot from 0 to N - 1
    Theirs,             \* the slots of the clients that are PyTorch's
    V3,                 \* whether the clients use etcd's v3 API
    Patience,           \* on v2, the number of refusals after which a set writes without a condition
    Rules,              \* the names of the rules that ours follow. model/store/operation.py explains each
    Names,              \* the names of the calls that they make
    Filled              \* whether the key holds the value 1 at first

\* How often each of these may happen in one behaviour.
CONSTANTS
    Calls,              \* a client makes a call
    LostReplies,        \* etcd handles a write, but its reply is lost
    Delays,             \* a write is held up in the network, and its sender goes on without a reply
    Forgettings,        \* so many other keys change that etcd forgets all events of this one
    Expiries,           \* a tombstone expires
    GiveUps             \* a call times out

VARIABLES
    etcd,               \* the key and its history, with the fields that Init lists
    c,                  \* the state of each client, with the fields of Fresh
    flying,             \* the delayed writes: <<a number of its own, the slot and the state of its sender>>
    abandoned,          \* the calls that have raised an error while a write of theirs could still take effect
    left                \* how many calls and faults of each kind may still happen

\* All variables of the module, and the slots of the clients.
vars == <<etcd, c, flying, abandoned, left>>
Slots == 0 .. (N - 1)

\* Python's None as a value, the token of a write without a condition, and the result of a search that cannot tell.
None == -1
AnyToken == -1
Forgotten == -1

\* What the calls mean. These operators of AtomicStore use none of its variables.
Meaning == INSTANCE AtomicStore WITH
    Clients <- {}, Calls <- {}, First <- None, value <- None, calls <- <<>>, late <- {}, hidden <- {}

\* The calls that client i can make. Several of them lead to the same value, and 0 is the empty value.
Call(name, argument, expected) == [name |-> name, argument |-> argument, expected |-> expected]
Menu(i) ==
    {Call(name, 0, 0) : name \in {"get", "wait", "check", "delete_key", "discard_many", "set"}} \cup
    {Call("set", i + 1, 0), Call("add", 1, 0), Call("append", 3, 0), Call("compare_set", 1, 0), Call("compare_set", 0, 1)}

\* The key as a read finds it: its value and token, etcd's index, the mark of the last write, and whether that has made
\* the key anew. A tombstone has a token, but no value.
NoEntry == [value |-> None, token |-> 0, read_at |-> 0, mark |-> 0, is_created |-> FALSE]
IsTombstone(entry) == entry.token > 0 /\ entry.value = None

-----------------------------------------------------------------------------
(* What a client decides (model/store/operation.py) *)

\* A client before its first call.
Fresh ==
    [pc |-> "idle",                 \* which request comes next
     call |-> Call("check", 0, 0),  \* its latest call
     mark |-> 0,                    \* the number of that call, which is the mark of its writes
     fence |-> 0,                   \* on v3, the index of its fence, as far as it knows
     old |-> NoEntry,               \* the read from which the write or the result is computed
     new |-> None,                  \* the value to write, or None for a deletion
     token |-> 0,                   \* the condition of the write
     has_tried |-> FALSE,           \* whether the call has sent a write, or is about to
     refusals |-> 0,                \* how often a set has had to start over
     is_unsure |-> FALSE,           \* whether an attempt of the latest write has got no reply
     outcome |-> "",                \* how the call ends, as TypeOK lists it
     result |-> None]               \* what it has returned

\* The client goes on with another request.
At(x, pc) == [x EXCEPT !.pc = pc]

\* The call returns a result, which is computed from the value that it has read, or raises an error.
Returned(x) == Meaning!Result(x.call, x.old.value)
Ended(x, outcome) ==
    [Fresh EXCEPT !.call = x.call, !.mark = x.mark, !.fence = x.fence, !.old = x.old, !.outcome = outcome,
        !.result = IF outcome \in {"read", "written"} THEN Returned(x) ELSE None]

\* What the number x.result does not tell of the value that Python returns: its type, and whether it counts as true.
\* This is no part of the state. Wherever TLC's graph is compared with the model's, so is PublicResults in each state.
ResultsOf(x) ==
    [type |-> IF x.result = None THEN "NoneType" ELSE IF x.call.name \in {"check", "delete_key"} THEN "bool" ELSE "bytes",
     is_true |-> x.result > 0]
PublicResults == [i \in Slots |-> ResultsOf(c[i])]

\* The call sends its write next.
BeginWrite(x, token) == [x EXCEPT !.pc = "write", !.token = token, !.has_tried = TRUE]

\* The call reads the key, unless it can write without that. None of its earlier writes can still take effect.
StartOver(x) ==
    IF x.call.name = "set" /\ (V3 \/ "conditional_set" \notin Rules)
    THEN BeginWrite([x EXCEPT !.is_unsure = FALSE, !.new = x.call.argument], AnyToken)
    ELSE [x EXCEPT !.is_unsure = FALSE, !.pc = "read"]

\* A client begins a call, and keeps only its fence.
Begun(x, call, mark) == StartOver([Fresh EXCEPT !.call = call, !.mark = mark, !.fence = x.fence])

\* A request has got no reply. It is repeated, except that on v3 a search settles a write at once.
\* On v2, a write without a condition could take effect twice, so it is not repeated either.
Lost(x) ==
    LET searches == "find_lost_writes" \in Rules /\ (V3 \/ ("conditional_set" \in Rules /\ x.token = AnyToken))
    IN  IF x.pc # "write" THEN x ELSE [x EXCEPT !.is_unsure = TRUE, !.pc = IF searches THEN "find" ELSE @]

\* Has a set written this over an earlier value? The only other write without a mark is PyTorch's add, which leaves a
\* number. The empty value is the only one here that is no number.
IsFromSet(entry) == entry.value # None /\ entry.mark = 0 /\ (entry.is_created \/ entry.value = Meaning!Empty)

\* A call without a result can end if the key is as it would leave it. A set also can if another has come since its read.
IsSuperseded(x, entry) ==
    IF x.call.name = "set" /\ x.has_tried
    THEN entry.value = x.call.argument \/ (IsFromSet(entry) /\ x.old.value # None /\ entry.token > x.old.read_at)
    ELSE x.call.name = "discard_many" /\ entry.value = None

\* Does the call delete a key that holds the value v?
IsDeletion(call, v) == call.name \in {"delete_key", "discard_many"} /\ v # None

\* What the call writes over the value v, or None if it writes nothing.
ValueToWrite(call, v) ==
    IF call.name \in {"set", "add", "append"} \/ (call.name = "compare_set" /\ Meaning!OrEmpty(v) = call.expected)
    THEN Meaning!After(call, v) ELSE None

\* The client chooses what to do with the value that it has read.
Decide(x, entry) ==
    LET y == [x EXCEPT !.old = entry, !.new = ValueToWrite(x.call, entry.value)]
    IN  IF Meaning!IsBlocked(x.call, entry.value) THEN At(y, "watch")
        ELSE IF y.new = None /\ ~IsDeletion(x.call, entry.value) THEN Ended(y, "read")
        ELSE BeginWrite(y, entry.token)

\* A set writes again after a refusal. A creation keeps its condition, because that decides between the key's names.
RepeatSet(x, entry) ==
    LET y == Decide([x EXCEPT !.refusals = @ + 1], entry)
    IN  IF y.refusals >= Patience /\ entry.token > 0 THEN BeginWrite(y, AnyToken) ELSE y

\* The client has read this entry. If it is unsure, it looks for its write there before it searches the history.
OnRead(x, entry) ==
    IF x.is_unsure /\ entry.mark = x.mark THEN Ended(x, "written")
    ELSE IF IsSuperseded(x, entry) THEN Ended(x, "read")
    ELSE IF x.is_unsure THEN At(x, "find")
    ELSE IF x.call.name = "set" /\ x.has_tried THEN RepeatSet(x, entry) ELSE Decide(x, entry)

\* The call's write has taken effect at this index, or never will (0), or etcd cannot tell.
Conclude(x, index, fence) ==
    LET y == [x EXCEPT !.fence = fence]
    IN  IF index = Forgotten THEN Ended(y, "in doubt") ELSE IF index > 0 THEN Ended(y, "written") ELSE StartOver(y)

\* A write has this index, or was refused. A refusal may answer the repetition of a write that has succeeded.
OnWrite(x, index, fence) ==
    IF index = 0 /\ x.is_unsure /\ "find_lost_writes" \in Rules THEN At(x, "read") ELSE Conclude(x, index, fence)

\* The index after which a client's watch reports events.
WatchedFrom(x) == IF "watch_from_read" \in Rules THEN x.old.read_at ELSE x.old.read_at + 1

\* The write of a client. On v2, None is a tombstone, and set stores exactly PyTorch's text, which has no mark.
WriteOf(x) ==
    LET removes == x.new = None /\ (V3 \/ "tombstones" \notin Rules \/ x.call.name = "discard_many")
    IN  [value |-> x.new, token |-> x.token, removes |-> removes,
         mark |-> IF ~V3 /\ (removes \/ x.call.name = "set") THEN 0 ELSE x.mark]

-----------------------------------------------------------------------------
(* What PyTorch's client does otherwise (model/store/pytorch.py). It cannot delete, and gets no faults. *)

\* Its set has no condition, and its add first tries to create the key.
TheirNames == {"get", "wait", "check", "set", "add"}
TheirBegun(call, mark) ==
    LET x == [Fresh EXCEPT !.pc = "read", !.call = call, !.mark = mark]
    IN  IF call.name \notin {"set", "add"} THEN x
        ELSE BeginWrite([x EXCEPT !.new = call.argument], IF call.name = "set" THEN AnyToken ELSE 0)

\* A tombstone counts as present, but cannot be decoded. add needs a number.
TheirOnRead(x, entry) ==
    IF (x.call.name = "add" /\ entry.value <= 0) \/ (x.call.name = "get" /\ IsTombstone(entry)) THEN Ended(x, "unreadable")
    ELSE IF IsTombstone(entry) THEN Ended([x EXCEPT !.old = [NoEntry EXCEPT !.value = 0]], "read")
    ELSE Decide(x, entry)

\* Its write has no mark, and its swap compares the key's text in place of the token.
TheirWriteOf(e, x) ==
    LET hasText == x.token > 0 /\ e.key.value = x.old.value /\ e.key.mark = x.old.mark
    IN  [WriteOf(x) EXCEPT !.mark = 0, !.token = IF hasText THEN e.key.token ELSE @]

-----------------------------------------------------------------------------
(* What etcd does with a request (model/store/system.py) *)

\* The events of the key, whether or not etcd still has them, and those with which a call has taken effect.
Changes(e) == {e.changes[k] : k \in DOMAIN e.changes}
EffectsOf(e, number) == {change \in Changes(e) : change.number = number}

\* On v3, the latest request of client i has also written its fence, with this mark.
WithFence(e, i, mark) == IF V3 THEN [e EXCEPT !.fences[i] = <<e.last, mark>>] ELSE e

\* etcd after an event of the call of client x that leaves the key like this.
Changed(e, key, x) ==
    LET change == [at |-> e.last + 1, over |-> e.key.token, mark |-> key.mark, value |-> key.value,
                   found |-> e.key.value, number |-> x.mark, name |-> x.call.name]
    IN  [e EXCEPT !.key = key, !.last = @ + 1, !.changes = Append(@, change)]

\* etcd after a write, if its conditions hold. On v2, every fence stays 0.
Fits(e, i, x, write) == write.token \in {AnyToken, e.key.token} /\ x.fence = e.fences[i][1]
Written(e, i, x, write) ==
    LET key == [value |-> write.value, token |-> e.last + 1, read_at |-> 0, mark |-> write.mark,
                is_created |-> write.token <= 0]
    IN  IF Fits(e, i, x, write) THEN WithFence(Changed(e, IF write.removes THEN NoEntry ELSE key, x), i, write.mark) ELSE e

\* etcd after a search. On v3, that changes the fence, unless another request has done so.
Searched(e, i, x) ==
    IF V3 /\ "close_fence" \in Rules /\ x.fence = e.fences[i][1] THEN WithFence([e EXCEPT !.last = @ + 1], i, 0) ELSE e

\* etcd after the write or the search that client i has sent in the state x.
Handled(e, i, x) ==
    IF x.pc = "find" THEN Searched(e, i, x) ELSE Written(e, i, x, IF i \in Theirs THEN TheirWriteOf(e, x) ELSE WriteOf(x))

\* What a search returns. On v2, only the event that replaced what the call has read can be its write.
\* Nothing tells whether a write without a condition will still take effect.
FoundAt(i, x) ==
    LET later == {change \in Changes(etcd) : change.at > x.old.read_at /\ change.over = x.token}
        next == CHOOSE change \in later : \A other \in later : change.at <= other.at
        write == WriteOf(x)
    IN  IF V3 THEN (IF etcd.fences[i][2] = x.mark THEN etcd.fences[i][1] ELSE 0)
        ELSE IF x.token = AnyToken \/ next.at <= etcd.forgotten THEN Forgotten
        ELSE IF ~write.removes /\ next.value = write.value /\ next.mark = write.mark THEN next.at ELSE 0

\* A watch ends with an event, or if the history no longer has its index.
Wakes(x) == {index \in {etcd.forgotten} \cup {change.at : change \in Changes(etcd)} : WatchedFrom(x) < index} # {}

-----------------------------------------------------------------------------
(* Calls, requests and faults *)

\* The step uses up one call or fault of this kind.
Pay(what) == left[what] > 0 /\ left' = [left EXCEPT ![what] = @ - 1]

\* Client i gets the state x.
Become(i, x) == c' = [c EXCEPT ![i] = x]

\* Client i gets the answer to a request that changes nothing, and then has the state x.
Asks(i, x) == Become(i, x) /\ UNCHANGED <<etcd, flying, abandoned, left>>

\* etcd handles the write or the search of client i, and the reply reaches the client.
Sends(i) == etcd' = Handled(etcd, i, c[i]) /\ UNCHANGED <<flying, left>>

\* A call with its number, as AtomicStore has it.
Numbered(call, number) == Meaning!Call(call.name, call.argument, call.expected, number)

\* The abandoned calls after client x has raised an error, although its write can still take effect unless it has.
Abandoning(x) == abandoned \cup IF EffectsOf(etcd, x.mark) = {} THEN {Numbered(x.call, x.mark)} ELSE {}

\* Client x has got no reply to a write that nothing can revoke.
CannotRevoke(x) == ~V3 /\ x.pc = "find" /\ x.token = AnyToken

\* An idle client makes a call.
Start(i) ==
    /\ c[i].pc = "idle" /\ Pay("calls") /\ UNCHANGED <<flying, abandoned>>
    /\ \E call \in Menu(i) :
        /\ call.name \in IF i \in Theirs THEN Names \cap TheirNames ELSE Names
        /\ Become(i, IF i \in Theirs THEN TheirBegun(call, left.calls) ELSE Begun(c[i], call, left.calls))
        /\ etcd' = [etcd EXCEPT !.began[i] = IF call.name = "set" THEN etcd.last ELSE 0]

\* The client reads the key.
Read(i) ==
    LET entry == [etcd.key EXCEPT !.read_at = etcd.last]
    IN  c[i].pc = "read" /\ Asks(i, IF i \in Theirs THEN TheirOnRead(c[i], entry) ELSE OnRead(c[i], entry))

\* The client's watch ends, so it reads again.
Watch(i) == c[i].pc = "watch" /\ Wakes(c[i]) /\ Asks(i, At(c[i], "read"))

\* The client writes or deletes the key.
Write(i) ==
    /\ c[i].pc = "write" /\ Sends(i) /\ UNCHANGED abandoned
    /\ Become(i, OnWrite(c[i], IF etcd' = etcd THEN 0 ELSE etcd'.last, etcd'.fences[i][1]))

\* The client searches for its write.
Find(i) ==
    /\ c[i].pc = "find" /\ Sends(i) /\ Become(i, Conclude(c[i], FoundAt(i, c[i]), etcd'.fences[i][1]))
    /\ abandoned' = IF CannotRevoke(c[i]) THEN Abandoning(c[i]) ELSE abandoned

\* Client i is ours, and its next request can change etcd.
Writing(i) == i \notin Theirs /\ (c[i].pc = "write" \/ (c[i].pc = "find" /\ V3))

\* etcd applies or refuses a write, but the client gets no reply.
LoseReply(i) ==
    /\ Writing(i) /\ Pay("lost_replies") /\ Become(i, Lost(c[i]))
    /\ etcd' = Handled(etcd, i, c[i]) /\ UNCHANGED <<flying, abandoned>>

\* A write is held up in the network. To the client, this looks like a lost reply.
Delay(i) ==
    /\ Writing(i) /\ Pay("delays") /\ Become(i, Lost(c[i]))
    /\ flying' = flying \cup {<<left.delays, i, c[i]>>} /\ UNCHANGED <<etcd, abandoned>>

\* The call times out and raises an error. Its delayed writes stay in the network.
GiveUp(i) ==
    /\ c[i].pc # "idle" /\ i \notin Theirs /\ Pay("give_ups") /\ Become(i, Ended(c[i], "timed out"))
    /\ abandoned' = IF Writing(i) \/ CannotRevoke(c[i]) THEN Abandoning(c[i]) ELSE abandoned
    /\ UNCHANGED <<etcd, flying>>

\* A delayed write reaches etcd. Nobody waits for its reply any more.
Arrive ==
    \E late \in flying :
        etcd' = Handled(etcd, late[2], late[3]) /\ flying' = flying \ {late} /\ UNCHANGED <<c, abandoned, left>>

\* Other keys change more often than etcd's history has room for.
Forget ==
    /\ Pay("forgettings") /\ UNCHANGED <<c, flying, abandoned>>
    /\ etcd' = [etcd EXCEPT !.last = @ + 1, !.forgotten = etcd.last + 1]

\* The assumption about time: a tombstone stays until each creation from before it is settled, and none is on its way.
\* Its TTL is two hours. A client repeats a creation for at most one, so no request may be delayed for more than one.
IsCreating(x) == x.has_tried /\ x.token = 0 /\ (x.pc = "write" \/ x.is_unsure)
OutlastsCreations == (\A i \in Slots : ~IsCreating(c[i])) /\ \A late \in flying : ~IsCreating(late[3])

\* A tombstone expires, so etcd has no such key again.
Expire ==
    /\ IsTombstone(etcd.key) /\ ("tombstones_last" \in Rules => OutlastsCreations) /\ Pay("expiries")
    /\ etcd' = Changed(etcd, NoEntry, Fresh) /\ UNCHANGED <<c, flying, abandoned>>

-----------------------------------------------------------------------------
\* At first all clients are idle.
Init ==
    /\ etcd = [key |-> IF Filled THEN [NoEntry EXCEPT !.value = 1, !.token = 1] ELSE NoEntry,
               last |-> IF Filled THEN 1 ELSE 0,    \* etcd's index
               changes |-> <<>>,                    \* the events of the key
               forgotten |-> 0,                     \* the events up to this index are gone from the history
               began |-> [i \in Slots |-> 0],       \* for the properties, etcd's index at the start of a set
               fences |-> [i \in Slots |-> <<0, 0>>]]   \* on v3, the index of each fence, and the mark that it holds
    /\ c = [i \in Slots |-> Fresh] /\ flying = {} /\ abandoned = {}
    /\ left = [calls |-> Calls, lost_replies |-> LostReplies, delays |-> Delays, forgettings |-> Forgettings,
               expiries |-> Expiries, give_ups |-> GiveUps]

\* Each action has a line of its own, so that TLC names it in a counterexample.
Next ==
    \/ \E i \in Slots : Start(i)
    \/ \E i \in Slots : Read(i)
    \/ \E i \in Slots : Watch(i)
    \/ \E i \in Slots : Write(i)
    \/ \E i \in Slots : Find(i)
    \/ \E i \in Slots : LoseReply(i)
    \/ \E i \in Slots : Delay(i)
    \/ \E i \in Slots : GiveUp(i)
    \/ Arrive
    \/ Forget
    \/ Expire

\* The behaviours of the store, without any fairness.
Spec == Init /\ [][Next]_vars

\* The behaviours in which etcd answers each client. Calls and faults need never happen.
Progress(i) == Read(i) \/ Watch(i) \/ Write(i) \/ Find(i)
Fair == Spec /\ \A i \in Slots : WF_vars(Progress(i))

-----------------------------------------------------------------------------
(* What must hold (spec/store.py) *)

\* The indices in the history grow, and each client is at a known request, or idle with a known outcome.
\* A call returns after "read" and "written", and raises an error after the other three.
TypeOK ==
    /\ \A k, m \in DOMAIN etcd.changes : k < m => etcd.changes[k].at < etcd.changes[m].at
    /\ \A i \in Slots :
        IF c[i].pc = "idle" THEN c[i].outcome \in {"", "read", "written", "in doubt", "timed out", "unreadable"}
        ELSE c[i].pc \in {"read", "watch", "write", "find"}

\* No call takes effect twice.
AtMostOnce == \A number \in 1 .. Calls : Cardinality(EffectsOf(etcd, number)) <= 1

\* A delayed write can take effect only while its call runs, or after that has raised an error.
NoLateEffect ==
    \A late \in flying :
        \/ Handled(etcd, late[2], late[3]).key = etcd.key
        \/ \E call \in abandoned : call.number = late[3].mark
        \/ \E i \in Slots : c[i].pc # "idle" /\ c[i].mark = late[3].mark

\* A call that returns has written if and only if it says so, and over the value that its result is computed from.
\* set and discard_many return nothing. They may also end because another client's write has superseded them.
\* But no set is lost: since its start, some set has written, or the key has been deleted or got the value of that set.
ResultIsTrue ==
    \A i \in Slots :
        /\ c[i].outcome \in {"read", "written"} /\ c[i].call.name \notin {"set", "discard_many"} =>
            /\ Cardinality(EffectsOf(etcd, c[i].mark)) = IF c[i].outcome = "written" THEN 1 ELSE 0
            /\ \A change \in EffectsOf(etcd, c[i].mark) : change.found = c[i].old.value
        /\ c[i].outcome \in {"read", "written"} /\ c[i].call.name = "set" =>
            \E change \in Changes(etcd) :
                change.at > etcd.began[i] /\ (change.name = "set" \/ change.value \in {None, c[i].call.argument})

\* A call ends in doubt only on v2, and only if etcd has forgotten an event of the key since the call's read.
\* Besides, the key's latest event is not the call's own. A set also can if others have used up its patience.
DoubtHasCause ==
    \A i \in Slots :
        c[i].outcome = "in doubt" =>
            /\ ~V3
            /\ \/ /\ etcd.changes[Len(etcd.changes)].number # c[i].mark
                  /\ \E change \in Changes(etcd) : c[i].old.read_at < change.at /\ change.at <= etcd.forgotten
               \/ /\ c[i].call.name = "set"
                  /\ Cardinality({it \in Changes(etcd) : it.at > etcd.began[i] /\ it.number # c[i].mark}) >= Patience

\* A call raises a timeout only if its time has run out. Without this, giving up would satisfy EventuallyReturns.
StopHasCause ==
    \A i \in Slots :
        c[i].outcome = "timed out" => Cardinality({k \in Slots : c[k].outcome = "timed out"}) <= GiveUps - left.give_ups

\* The latest call of client x, as AtomicStore has it. A call that writes takes effect when etcd applies its write,
\* whether or not the client learns of that. Any other call takes effect with its last request.
CallOf(x) ==
    LET status == CASE x.mark = 0 -> "none"
                    [] x.outcome \in {"in doubt", "timed out", "unreadable"} -> "raised"
                    [] OTHER -> IF x.pc # "idle" /\ EffectsOf(etcd, x.mark) = {} THEN "pending" ELSE "done"
    IN  [call |-> Numbered(x.call, x.mark), status |-> status, result |-> IF status = "done" THEN Returned(x) ELSE None]

\* The atomic store that the variables of this module stand for.
Atomic == INSTANCE AtomicStore WITH
    Clients <- Slots,
    Calls <- {Numbered(call, number) : call \in UNION {Menu(i) : i \in Slots}, number \in 1 .. Calls},
    First <- IF Filled THEN 1 ELSE None,
    value <- etcd.key.value,
    calls <- [i \in Slots |-> CallOf(c[i])],
    hidden <- {i \in Slots : \E it \in Changes(etcd) : it.at > etcd.began[i] /\ Meaning!Hides(it.name, it.found, it.value, c[i].call)},
    late <- {call \in abandoned : EffectsOf(etcd, call.number) = {}}

\* Each step is a step of the atomic store, or changes nothing that it speaks of.
ImplementsAtomicStore == Atomic!Spec

\* Once faults and rivals stop, every call ends, unless it waits for a key that is absent.
EventuallyReturns ==
    /\ []<>(\A i \in Slots : c[i].pc = "idle" \/ Meaning!IsBlocked(c[i].call, etcd.key.value))
    /\ Atomic!NoCallStays

-----------------------------------------------------------------------------
(* What must be violated, to show that the situations which the invariants are about can be reached *)

\* No call of PyTorch's store fails on what it has read.
NeverUnreadable == \A i \in Slots : c[i].outcome # "unreadable"

\* No call ends in doubt.
NeverInDoubt == \A i \in Slots : c[i].outcome # "in doubt"

\* No write takes effect after its call has raised an error.
NeverLate == \A call \in abandoned : EffectsOf(etcd, call.number) = {}
=============================================================================
