-------------------------------- MODULE Store --------------------------------
(**************************************************************************************************)
(* EtcdStore: the requests of its calls on one key, for etcd's v2 API and for its v3 API.         *)
(*                                                                                                *)
(* A token is the index of the key's last write. Without faults, the calls go like this:          *)
(*                                                                                                *)
(*   - A call reads the key (Read). get and wait watch an absent key, and read again (Watch).     *)
(*   - It writes on the condition that the token is still current (Write), or else starts over.   *)
(*     On v3, set does not read first. On v2, it ends early if another set has superseded it.     *)
(*   - On v2, it writes a value that it has created once more (Confirm). Before a deletion, it    *)
(*     announces that (Announce), and puts its own mark on the value (Claim).                     *)
(*                                                                                                *)
(* A client that writes often would always come between those requests. So a deleter that has     *)
(* been refused Patience times records its intent (Declare), and then only reads and deletes. At  *)
(* its end, it announces what it may have deleted (Conclude), and removes the record (Withdraw).  *)
(*                                                                                                *)
(* A write without a reply may have taken effect, or may still do so. The client follows the      *)
(* rules of Register: it repeats a write over a value, and after a refusal it searches for its    *)
(* mark (Find). A creation could still succeed after the key has come and gone, so the client     *)
(* cancels it before it searches (Cancel). On v3, each write depends on a key of its writer, the  *)
(* fence, which a cancellation changes. On v2, a cancellation is a record that the readers of an  *)
(* unconfirmed value consult (Verify). A value that was created after its record is void.         *)
(*                                                                                                *)
(* If etcd has forgotten the events that a search on v2 needs, the client reads the key. It goes  *)
(* on if that has its mark, or is absent and no other client has announced that (ReadDeletions).  *)
(* Otherwise the call raises an error. A deletion without a claim needs ReadDeletions even if the *)
(* history has it, because that does not say who has deleted a value.                             *)
(*                                                                                                *)
(* The module implements AtomicStore, which says what callers can rely on. It abstracts from the  *)
(* following:                                                                                     *)
(*                                                                                                *)
(*   - One step is one etcd request, and etcd is linearizable. A read without a reply is          *)
(*     repeated, so it needs no step. A write that never arrives is a Delay without an Arrive.    *)
(*   - A Read happens when etcd has the index that its reply shows. In a wait for several keys,   *)
(*     a member may reply from its own copy, if that index is at least the previous key's.        *)
(*   - A search is one step. The real one on v2 takes a read and some watches, and on v3 the reply*)
(*     before it has the answer. A watch on v3 begins now, and is followed by a read.             *)
(*   - Keys with the same hash share their announcement and intents, which only adds to a doubt.  *)
(*   - All clients follow these rules. PyTorch's store and rallypoint 0.5.0 return a void value   *)
(*     (NeverVoid), and the deletions of 0.5.0 are neither announced nor claimed.                 *)
(*   - discard_many implements AtomicStore only while no other client writes the key. It is not   *)
(*     among the default Names, and store-discard-overwritten shows what can happen.              *)
(*   - Two deleters could overtake each other's claims forever. Here each does so at most once.   *)
(*     Real ones pause for a random time before they start over.                                  *)
(*   - Time is not modelled: a call may time out at any moment, and a crash is a GiveUp without a *)
(*     further call. A client makes one call at a time; real threads have a fence each.           *)
(*   - etcd never loses its data, and no key expires. Queues are keys with other operations.      *)
(*     Other keys, reads and writes of many keys at once, endpoints and base64 are left out.      *)
(*                                                                                                *)
(* Faults and calls are steps, and a constant limits the number of each kind. Throughout, x is    *)
(* the state of a client, i its slot, and e a state of etcd. The Python model in model/store/ has *)
(* the same state graph, and the real store runs that model.                                      *)
(**************************************************************************************************)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS
    N,                  \* the number of clients. Each has a slot from 0 to N - 1
    V3,                 \* whether they use etcd's v3 API
    Rules,              \* the names of the rules that they follow. rallypoint 0.5.0 has only watch_from_read
    Patience,           \* on v2, a deleter goes on without claims after so many refusals
    Names,              \* the names of the calls that they make
    Filled              \* whether the key holds the value 1 at first

\* How often each of these may happen in one behaviour.
CONSTANTS
    Calls,              \* a client makes a call
    LostReplies,        \* etcd handles a write, but its reply is lost
    Delays,             \* a write is held up in the network, and its sender goes on without a reply
    Forgettings,        \* so many other keys change that etcd forgets all events of this one
    GiveUps             \* a call times out

VARIABLES
    etcd,               \* the key, its history, and the records beside it, with the fields that Init lists
    c,                  \* the state of each client, with the fields of Fresh
    flying,             \* the delayed writes: <<a number of its own, the slot and the state of its sender>>
    abandoned,          \* the calls that have timed out while a write of theirs could still take effect
    left                \* how many calls and faults of each kind may still happen

\* All variables of the module.
vars == <<etcd, c, flying, abandoned, left>>

\* On v2, set replaces only the value that it has read.
ConditionalSet == "conditional_set" \in Rules

\* A creation without a reply is cancelled.
CancelCreations == "cancel_creations" \in Rules

\* On v2, a deleter first puts its mark on the value.
ClaimDeletions == "claim_deletions" \in Rules

\* On v2, a deleter first announces that the key may be deleted.
AnnounceDeletions == "announce_deletions" \in Rules

\* A deleter without a claim declares its intent.
DeclareIntent == "declare_intent" \in Rules

\* A deleter without a claim does not delete another call's claim.
SpareClaims == "spare_claims" \in Rules

\* On v2, a search needs only the event that replaced the value, and not all events since that was written.
SearchAnyHistory == "search_any_history" \in Rules

\* A watch begins right after the read that has found no key.
WatchFromRead == "watch_from_read" \in Rules

\* Each client has one of these slots.
Slots == 0 .. (N - 1)

\* Python's None as a value, the token of a write without a condition, and the result of a search that cannot tell.
None == -1
AnyToken == -1
Forgotten == -1

\* This takes the place of the latest announcement while another call has an intent.
Intended == -2

\* What the calls mean. These operators of AtomicStore use none of its variables.
Meaning == INSTANCE AtomicStore WITH
    Clients <- {}, Calls <- {}, First <- None, value <- None, calls <- <<>>, late <- {}, sets <- 0

\* What a refused or an unanswered write means. These operators of Register look only at the state of that write.
Reg == INSTANCE Register WITH
    Rules <- {"read_back", "settle_first", "vanished_is_absent"}, LateCreates <- FALSE, Sets <- 0, Gets <- 0,
    Vanishings <- 0, store <- [modified |-> etcd.key.token], effects <- <<>>

\* The calls that client i can make. Several of them lead to the same value, and 0 is the empty value.
Call(name, argument, expected) == [name |-> name, argument |-> argument, expected |-> expected]
Menu(i) ==
    {Call(name, 0, 0) : name \in {"get", "wait", "check", "delete_key", "discard_many"}} \cup
    {Call("set", i + 1, 0), Call("add", 1, 0), Call("append", 3, 0)} \cup
    {Call("compare_set", 1, 0), Call("compare_set", 2, 1)}

\* The n-th call has the marks from 10 * n on.
NumberOf(mark) == mark \div 10

\* The key as a read finds it: the value, its token, etcd's index, and what the last write has left beside the value.
NoEntry ==
    [value |-> None, token |-> 0, read_at |-> 0, mark |-> 0, is_unconfirmed |-> FALSE, is_set |-> FALSE, is_claim |-> FALSE]

-----------------------------------------------------------------------------
(* What a client decides (model/store/operation.py) *)

\* A client before its first call.
Fresh ==
    [pc |-> "idle",                 \* which request comes next
     call |-> Call("check", 0, 0),  \* its latest call
     mark |-> 0,                    \* the mark of that call's writes. It grows by one with each cancellation
     fence |-> 0,                   \* on v3, the index of its fence, as far as it knows
     seen |-> NoEntry,              \* what its latest read has found
     old |-> NoEntry,               \* the read from which the write or the result is computed
     new |-> None,                  \* the value to write, or None for a deletion
     token |-> 0,                   \* the condition of the next write
     write |-> [pc |-> "idle", unsure |-> FALSE],   \* the state of the latest write, as Register has it
     is_in_doubt |-> FALSE,         \* whether etcd has forgotten what became of that write
     refusals |-> 0,                \* how often a claim or a deletion has been refused, up to Patience
     has_intent |-> FALSE,          \* whether the call has declared its intent
     outcome |-> "",                \* how the call ends, as TypeOK lists it
     result |-> None]               \* what it has returned

\* The client goes on with another request.
At(x, pc) == [x EXCEPT !.pc = pc]

\* The result of the call, which is computed from the value that it has read.
Returned(x) == Meaning!Result(x.call, x.old.value)

\* The call returns or raises an error. It withdraws its intent first, unless a deletion of its own may still arrive.
Ended(x, outcome) ==
    [Fresh EXCEPT !.call = x.call, !.mark = x.mark, !.fence = x.fence, !.old = x.old, !.outcome = outcome,
        !.pc = IF x.has_intent /\ outcome # "timed out" THEN "conclude" ELSE "idle", !.has_intent = x.has_intent,
        !.result = IF outcome \in {"read", "written"} THEN Returned(x) ELSE None]

\* What the number x.result does not tell of the value that Python returns: its type, and whether it counts as true.
ResultsOf(x) ==
    [type |-> IF x.result = None THEN "NoneType" ELSE IF x.call.name \in {"check", "delete_key"} THEN "bool" ELSE "bytes",
     is_true |-> x.result > 0]

\* This is no part of the state. Wherever TLC's graph is compared with the model's, so is this value in each state.
PublicResults == [i \in Slots |-> ResultsOf(c[i])]

\* The call sends its write next. Only a write with a token is a swap, which may be repeated.
BeginWrite(x, token) ==
    [x EXCEPT !.pc = "write", !.token = token, !.write = [pc |-> IF token > 0 THEN "swap" ELSE "create", unsure |-> FALSE]]

\* The call reads the key, unless it can write without that. None of its earlier writes can still take effect.
StartOver(x) ==
    IF x.call.name = "set" /\ (V3 \/ ~ConditionalSet)
    THEN BeginWrite([x EXCEPT !.is_in_doubt = FALSE, !.new = x.call.argument], AnyToken)
    ELSE [x EXCEPT !.is_in_doubt = FALSE, !.pc = "read"]

\* A client begins a call, and keeps only its fence.
Begun(x, call, mark) == StartOver([Fresh EXCEPT !.call = call, !.mark = mark, !.fence = x.fence])

\* A write has got no reply. The last steps of a call are not needed, and a claim changes no value. Records are repeated.
Lost(x) ==
    LET y == [x EXCEPT !.write = Reg!Lost(@)]
    IN  CASE x.pc = "confirm" -> Ended(x, "written")
          [] x.pc \in {"conclude", "withdraw"} -> At(x, "idle")
          [] x.pc = "claim" -> StartOver(x)
          [] x.pc = "write" -> IF y.write.pc = "swap" THEN y ELSE At(y, IF CancelCreations THEN "cancel" ELSE "find")
          [] OTHER -> x

\* Is the call's write a creation that readers have to verify until it is confirmed?
NeedsConfirmation(x) == x.token = 0 /\ CancelCreations /\ ~V3

\* The call's write has taken effect at this index.
Succeed(x, index) == IF NeedsConfirmation(x) THEN [x EXCEPT !.pc = "confirm", !.token = index] ELSE Ended(x, "written")

\* A deleter on v2 counts its refusals.
CountRefusal(x) == IF x.call.name = "delete_key" /\ ~V3 /\ x.refusals < Patience THEN [x EXCEPT !.refusals = @ + 1] ELSE x

\* The call's write has not taken effect. A cancelled mark cannot be used again.
Retry(x) == StartOver(CountRefusal(IF x.write.unsure /\ x.token <= 0 THEN [x EXCEPT !.mark = @ + 1] ELSE x))

\* A write or a search has returned this index, or 0. After a refusal, Register says whether to search.
FollowRegister(x, index) ==
    IF index > 0 THEN Succeed(x, index)
    ELSE IF x.pc = "write" /\ Reg!Refused(x.write).pc = "find" THEN [x EXCEPT !.pc = "find", !.write = Reg!Refused(@)]
    ELSE Retry(x)

\* A set that has been refused can end if the key has its value, or if another set has come since its last read.
IsSuperseded(x) ==
    /\ x.call.name = "set" /\ x.write.pc # "idle"
    /\ x.seen.value = x.call.argument \/ (x.seen.is_set /\ x.old.value # None /\ x.seen.token > x.old.read_at)

\* The client concludes from the key's present value what etcd's history no longer tells.
ResolveDoubt(x) ==
    IF x.seen.value # None /\ x.seen.mark = x.mark THEN Succeed(x, x.seen.token)
    ELSE IF x.seen.value = None /\ (x.token <= 0 \/ x.new = None) THEN At(x, "deletions")
    ELSE Ended(x, "in doubt")

\* A deletion has been announced, or needs no announcement.
OnAnnounce(x) == IF ClaimDeletions THEN [x EXCEPT !.pc = "claim", !.token = x.old.token] ELSE BeginWrite(x, x.old.token)

\* The client chooses how to delete the value that it has read, on v2. discard_many is for keys that nobody writes any
\* more, and has no result. So it leaves no record, unless another call may be searching for its effect.
BeginDeletion(x) ==
    IF x.call.name = "discard_many" /\ ~(x.old.is_unconfirmed \/ x.old.is_claim) THEN BeginWrite(x, x.old.token)
    ELSE IF x.refusals < Patience \/ (x.old.is_claim /\ SpareClaims)
    THEN (IF AnnounceDeletions THEN At(x, "announce") ELSE OnAnnounce(x))
    ELSE IF DeclareIntent /\ ~x.has_intent THEN At(x, "declare")
    ELSE BeginWrite(x, x.old.token)

\* Does the call delete a key that holds the value v?
IsDeletion(call, v) == call.name \in {"delete_key", "discard_many"} /\ v # None

\* What the call writes over the value v, or None if it writes nothing.
ValueToWrite(call, v) ==
    IF call.name \in {"set", "add", "append"} \/ (call.name = "compare_set" /\ Meaning!OrEmpty(v) = call.expected)
    THEN Meaning!After(call, v) ELSE None

\* The client chooses what to do with the value that it has read.
Decide(x) ==
    LET v == x.seen.value
        y == [x EXCEPT !.old = x.seen, !.new = ValueToWrite(x.call, v)]
    IN  IF IsSuperseded(x) THEN Ended(x, "read")
        ELSE IF x.is_in_doubt THEN ResolveDoubt(x)
        ELSE IF Meaning!IsBlocked(x.call, v) THEN At(y, "watch")
        ELSE IF IsDeletion(x.call, v) /\ ~V3 THEN BeginDeletion(y)
        ELSE IF y.new = None /\ ~IsDeletion(x.call, v) THEN Ended(y, "read")
        ELSE BeginWrite(y, y.old.token)

\* The client has read this entry.
OnRead(x, entry) == LET y == [x EXCEPT !.seen = entry] IN IF entry.is_unconfirmed THEN At(y, "verify") ELSE Decide(y)

\* Does a creation with this token count as absent, because it has reached etcd after its cancellation?
IsVoid(token, cancelledAt) == 0 < cancelledAt /\ cancelledAt < token

\* A void value keeps its token, so that the next write replaces it.
OnVerify(x, cancelledAt) == Decide(IF IsVoid(x.seen.token, cancelledAt) THEN [x EXCEPT !.seen.value = None] ELSE x)

\* The claim has this index, or was refused.
OnClaim(x, index) == IF index > 0 THEN BeginWrite(x, index) ELSE StartOver(CountRefusal(x))

\* A search has returned this index, or 0, or Forgotten. The deletion of a value without a claim may be another call's.
OnFind(x, index) ==
    IF index = Forgotten THEN [x EXCEPT !.pc = "read", !.is_in_doubt = TRUE]
    ELSE IF index > 0 /\ x.has_intent /\ x.token = x.old.token THEN At(x, "deletions")
    ELSE FollowRegister(x, index)

\* The key was absent. If no other call can have deleted it, a creation has never arrived, and a deletion has.
OnDeletions(x, announced) ==
    IF announced = Intended \/ announced > (IF x.token > 0 THEN x.token ELSE x.old.read_at) THEN Ended(x, "in doubt")
    ELSE IF x.token > 0 THEN Ended(x, "written") ELSE Retry(x)

\* The index after which a client's watch reports events.
WatchedFrom(x) == IF WatchFromRead THEN x.seen.read_at ELSE x.seen.read_at + 1

-----------------------------------------------------------------------------
(* What etcd does with a request (model/store/system.py) *)

\* The events of the key, whether or not etcd still has them.
Changes(e) == {e.changes[k] : k \in DOMAIN e.changes}

\* The index at which the creation with this mark was cancelled, or 0.
CancelledAt(e, mark) ==
    LET records == {record \in e.cancelled : record[1] = mark}
    IN  IF records = {} THEN 0 ELSE (CHOOSE record \in records : TRUE)[2]

\* The value that the store has: that of the key, unless it is void.
ValueIn(e) == IF e.key.is_unconfirmed /\ IsVoid(e.key.token, CancelledAt(e, e.key.mark)) THEN None ELSE e.key.value

\* The events with which the call of this number has taken effect.
EffectsOf(e, number) == {change \in Changes(e) : change.is_effect /\ NumberOf(change.mark) = number}

\* How many calls of set have taken effect with a write.
SetsDone == Cardinality({change \in Changes(etcd) : change.is_effect /\ change.name = "set"})

\* Do the conditions of a write hold? On v2, every fence stays 0.
Fits(e, i, x) == x.token \in {AnyToken, e.key.token} /\ x.fence = e.fences[i][1]

\* On v3, the latest request of client i has also written its fence, with this mark.
WithFence(e, i, mark) == IF V3 THEN [e EXCEPT !.fences[i] = <<e.last, mark>>] ELSE e

\* etcd after a write of this value and mark. A claim, a confirmation and a void creation are no effects of a call.
Changed(e, i, x, v, mark) ==
    LET index == e.last + 1
        unconfirmed == x.pc = "write" /\ NeedsConfirmation(x)
        change == [at |-> index, over |-> e.key.token, mark |-> mark, deletes |-> v = None, found |-> ValueIn(e),
                   is_effect |-> x.pc = "write" /\ ~(unconfirmed /\ CancelledAt(e, mark) > 0), name |-> x.call.name]
        key == IF v = None THEN NoEntry
               ELSE [NoEntry EXCEPT !.value = v, !.token = index, !.mark = mark, !.is_unconfirmed = unconfirmed,
                                    !.is_set = x.pc = "write" /\ x.call.name = "set" /\ x.token > 0,
                                    !.is_claim = x.pc = "claim"]
    IN  IF Fits(e, i, x) THEN WithFence([e EXCEPT !.key = key, !.last = index, !.changes = Append(@, change)], i, mark)
        ELSE e

\* etcd after a cancellation. An earlier request may have made that needless.
Cancelled(e, i, x) ==
    LET after == [e EXCEPT !.last = @ + 1]
    IN  IF V3 THEN (IF x.fence = e.fences[i][1] THEN WithFence(after, i, 0) ELSE e)
        ELSE IF CancelledAt(e, x.mark) > 0 THEN e
        ELSE [after EXCEPT !.cancelled = @ \cup {<<x.mark, after.last>>}]

\* etcd after the write that client i has sent in the state x.
Handled(e, i, x) ==
    CASE x.pc = "write" -> Changed(e, i, x, x.new, x.mark)
      [] x.pc = "claim" -> Changed(e, i, x, x.old.value, x.mark)
      [] x.pc = "confirm" -> Changed(e, i, x, x.new, 0)
      [] x.pc = "cancel" -> Cancelled(e, i, x)
      [] x.pc = "announce" -> [e EXCEPT !.last = @ + 1, !.announced = e.last + 1]
      [] x.pc = "conclude" -> [e EXCEPT !.last = @ + 1, !.concluded = e.last + 1]
      [] x.pc = "declare" -> [e EXCEPT !.last = @ + 1, !.intents = @ \cup {x.mark}]
      [] x.pc = "withdraw" -> [e EXCEPT !.last = @ + 1, !.intents = @ \ {x.mark}]

\* The index in the reply to a write of the key, or 0 for a refusal.
AnswerTo(i) == IF Fits(etcd, i, c[i]) THEN etcd.last + 1 ELSE 0

\* What a search returns. On v3 the fence has the mark. On v2 the history has it, but not for a deletion.
FoundAt(i, x) ==
    LET own == {change \in Changes(etcd) : change.is_effect /\ change.mark = x.mark}
        next == CHOOSE change \in Changes(etcd) : change.over = x.token
    IN  IF V3 THEN (IF etcd.fences[i][2] = x.mark THEN etcd.fences[i][1] ELSE 0)
        ELSE IF x.token <= 0
        THEN (IF x.old.read_at < etcd.forgotten THEN Forgotten ELSE IF own = {} THEN 0 ELSE (CHOOSE it \in own : TRUE).at)
        ELSE IF (IF SearchAnyHistory THEN next.at ELSE x.token + 1) <= etcd.forgotten THEN Forgotten
        ELSE IF (IF x.new = None THEN next.deletes ELSE next.mark = x.mark) THEN next.at ELSE 0

\* A watch ends with an event, or if the history no longer has its index.
Wakes(x) == {index \in {etcd.forgotten} \cup {change.at : change \in Changes(etcd)} : WatchedFrom(x) < index} # {}

\* Would the claim of client x replace that of another, although x has made one before?
Overtakes(x) ==
    LET claims == {it \in Changes(etcd) : it.mark > 0 /\ it.over > 0 /\ ~it.is_effect}
    IN  /\ \E claim \in claims : claim.mark = x.mark
        /\ \E claim \in claims : claim.at = x.token /\ claim.at = etcd.key.token /\ claim.mark # x.mark

-----------------------------------------------------------------------------
(* Calls and requests *)

\* The step uses up one call or fault of this kind.
Pay(what) == left[what] > 0 /\ left' = [left EXCEPT ![what] = @ - 1]

\* Client i gets the state x.
Become(i, x) == c' = [c EXCEPT ![i] = x]

\* Client i gets the answer to a request that changes nothing, and then has the state x.
Asks(i, x) == Become(i, x) /\ UNCHANGED <<etcd, flying, abandoned, left>>

\* etcd handles the write of client i, and the reply reaches the client.
Sends(i) == etcd' = Handled(etcd, i, c[i]) /\ UNCHANGED <<flying, abandoned, left>>

\* On v3, the reply to a write also tells the index of the fence.
Fenced(i) == [c[i] EXCEPT !.fence = etcd'.fences[i][1]]

\* An idle client makes a call.
Start(i) ==
    /\ c[i].pc = "idle"
    /\ Pay("calls")
    /\ \E call \in Menu(i) : call.name \in Names /\ Become(i, Begun(c[i], call, 10 * left.calls))
    /\ etcd' = [etcd EXCEPT !.began[i] = SetsDone]
    /\ UNCHANGED <<flying, abandoned>>

\* The client reads the key.
Read(i) == c[i].pc = "read" /\ Asks(i, OnRead(c[i], [etcd.key EXCEPT !.read_at = etcd.last]))

\* The client has read an unconfirmed value, and looks whether its creation was cancelled.
Verify(i) == c[i].pc = "verify" /\ Asks(i, OnVerify(c[i], CancelledAt(etcd, c[i].seen.mark)))

\* The client's watch ends, so it reads again.
Watch(i) == c[i].pc = "watch" /\ Wakes(c[i]) /\ Asks(i, At(c[i], "read"))

\* The client records that the key is about to be deleted.
Announce(i) == c[i].pc = "announce" /\ Sends(i) /\ Become(i, OnAnnounce(c[i]))

\* The client writes the value that it will delete once more, with its own mark.
Claim(i) == c[i].pc = "claim" /\ ~Overtakes(c[i]) /\ Sends(i) /\ Become(i, OnClaim(c[i], AnswerTo(i)))

\* The client writes or deletes the key.
Write(i) == c[i].pc = "write" /\ Sends(i) /\ Become(i, FollowRegister(Fenced(i), AnswerTo(i)))

\* The client writes the value that it has created once more, without a mark. A refusal makes no difference.
Confirm(i) == c[i].pc = "confirm" /\ Sends(i) /\ Become(i, Ended(c[i], "written"))

\* The client keeps its unanswered write from taking effect from now on.
Cancel(i) == c[i].pc = "cancel" /\ Sends(i) /\ Become(i, At(Fenced(i), "find"))

\* The client searches for its write, which cannot take effect any more.
Find(i) == c[i].pc = "find" /\ Asks(i, OnFind(c[i], FoundAt(i, c[i])))

\* The client reads the intents of other calls, and the latest announcement. If the history has shown that the value
\* itself was deleted, no deleter with a claim can have done that.
ReadDeletions(i) ==
    LET latest == IF c[i].is_in_doubt /\ etcd.announced > etcd.concluded THEN etcd.announced ELSE etcd.concluded
    IN  c[i].pc = "deletions" /\ Asks(i, OnDeletions(c[i], IF etcd.intents \subseteq {c[i].mark} THEN latest ELSE Intended))

\* The client records its intent to delete the key without a claim or an announcement, and reads again.
Declare(i) == c[i].pc = "declare" /\ Sends(i) /\ Become(i, [c[i] EXCEPT !.pc = "read", !.has_intent = TRUE])

\* The client announces what it may have deleted, so that its intent is no longer needed.
Conclude(i) == c[i].pc = "conclude" /\ Sends(i) /\ Become(i, At(c[i], "withdraw"))

\* The client removes the record of its intent.
Withdraw(i) == c[i].pc = "withdraw" /\ Sends(i) /\ Become(i, At(c[i], "idle"))

-----------------------------------------------------------------------------
(* Faults *)

\* The next request of client i is a write.
Writing(i) == c[i].pc \in {"announce", "claim", "write", "confirm", "cancel", "declare", "conclude", "withdraw"}

\* etcd applies or refuses a write, but the client gets no reply.
LoseReply(i) ==
    /\ Writing(i)
    /\ Pay("lost_replies")
    /\ etcd' = Handled(etcd, i, c[i])
    /\ Become(i, Lost(c[i]))
    /\ UNCHANGED <<flying, abandoned>>

\* A write is held up in the network. To the client, this looks like a lost reply.
Delay(i) ==
    /\ Writing(i)
    /\ Pay("delays")
    /\ flying' = flying \cup {<<left.delays, i, c[i]>>}
    /\ Become(i, Lost(c[i]))
    /\ UNCHANGED <<etcd, abandoned>>

\* The call of client x with its number, as AtomicStore has it.
Numbered(x) == [name |-> x.call.name, argument |-> x.call.argument, expected |-> x.call.expected, number |-> NumberOf(x.mark)]

\* The call times out and raises an error. Its delayed writes stay in the network.
GiveUp(i) ==
    /\ c[i].pc # "idle"
    /\ Pay("give_ups")
    /\ abandoned' = IF c[i].pc \in {"write", "cancel"} /\ EffectsOf(etcd, NumberOf(c[i].mark)) = {}
                    THEN abandoned \cup {Numbered(c[i])} ELSE abandoned
    /\ Become(i, Ended(c[i], "timed out"))
    /\ UNCHANGED <<etcd, flying>>

\* A delayed write reaches etcd. Nobody waits for its reply any more.
Arrive ==
    \E late \in flying :
        /\ etcd' = Handled(etcd, late[2], late[3])
        /\ flying' = flying \ {late}
        /\ UNCHANGED <<c, abandoned, left>>

\* Other keys change more often than etcd's history has room for.
Forget ==
    /\ Pay("forgettings")
    /\ etcd' = [etcd EXCEPT !.last = @ + 1, !.forgotten = etcd.last + 1]
    /\ UNCHANGED <<c, flying, abandoned>>

-----------------------------------------------------------------------------
\* At first all clients are idle.
Init ==
    /\ etcd = [key |-> IF Filled THEN [NoEntry EXCEPT !.value = 1, !.token = 1] ELSE NoEntry,
               last |-> IF Filled THEN 1 ELSE 0,    \* etcd's index
               changes |-> <<>>,                    \* the events of the key
               forgotten |-> 0,                     \* the events up to this index are gone from the history
               cancelled |-> {},                    \* on v2, the mark and the index of each cancellation
               announced |-> 0,                     \* on v2, the index of the latest announcement
               concluded |-> 0,                     \* on v2, that of the latest one by a deleter without a claim
               intents |-> {},                      \* on v2, the marks of the calls that have an intent
               began |-> [i \in Slots |-> 0],       \* for the refinement, SetsDone at the start of each latest call
               fences |-> [i \in Slots |-> <<0, 0>>]]   \* on v3, the index of each fence, and the mark that it holds
    /\ c = [i \in Slots |-> Fresh]
    /\ flying = {}
    /\ abandoned = {}
    /\ left = [calls |-> Calls, lost_replies |-> LostReplies, delays |-> Delays, forgettings |-> Forgettings,
               give_ups |-> GiveUps]

\* Each action has a line of its own, so that TLC names it in a counterexample.
Next ==
    \/ \E i \in Slots : Start(i)
    \/ \E i \in Slots : Read(i)
    \/ \E i \in Slots : Verify(i)
    \/ \E i \in Slots : Watch(i)
    \/ \E i \in Slots : Announce(i)
    \/ \E i \in Slots : Claim(i)
    \/ \E i \in Slots : Write(i)
    \/ \E i \in Slots : Confirm(i)
    \/ \E i \in Slots : Cancel(i)
    \/ \E i \in Slots : Find(i)
    \/ \E i \in Slots : ReadDeletions(i)
    \/ \E i \in Slots : Declare(i)
    \/ \E i \in Slots : Conclude(i)
    \/ \E i \in Slots : Withdraw(i)
    \/ \E i \in Slots : LoseReply(i)
    \/ \E i \in Slots : Delay(i)
    \/ \E i \in Slots : GiveUp(i)
    \/ Arrive
    \/ Forget

\* The behaviours of the store, without any fairness.
Spec == Init /\ [][Next]_vars

\* etcd answers a request of client i.
Progress(i) ==
    \/ Read(i) \/ Verify(i) \/ Watch(i) \/ Announce(i) \/ Claim(i) \/ Declare(i) \/ Conclude(i) \/ Withdraw(i)
    \/ Write(i) \/ Confirm(i) \/ Cancel(i) \/ Find(i) \/ ReadDeletions(i)

\* The behaviours in which etcd answers each client. Calls and faults need never happen.
Fair == Spec /\ \A i \in Slots : WF_vars(Progress(i))

-----------------------------------------------------------------------------
(* What must hold (spec/store.py) *)

\* The indices in the history grow, and each client is at a known request, or idle with a known outcome.
\* A call returns after "read" and "written", and raises an error after the other two.
TypeOK ==
    /\ \A k, m \in DOMAIN etcd.changes : k < m => etcd.changes[k].at < etcd.changes[m].at
    /\ \A i \in Slots :
        IF c[i].pc = "idle" THEN c[i].outcome \in {"", "read", "written", "in doubt", "timed out"}
        ELSE c[i].pc \in {"read", "verify", "watch", "announce", "claim", "write", "confirm", "cancel", "find", "deletions",
                          "declare", "conclude", "withdraw"}

\* No call takes effect twice.
AtMostOnce == \A number \in 1 .. Calls : Cardinality(EffectsOf(etcd, number)) <= 1

\* A delayed write can take effect only while its call runs, or after that has timed out.
NoLateEffect ==
    \A late \in flying :
        LET number == NumberOf(late[3].mark)
        IN  \/ EffectsOf(Handled(etcd, late[2], late[3]), number) = EffectsOf(etcd, number)
            \/ \E call \in abandoned : call.number = number
            \/ \E i \in Slots : c[i].pc # "idle" /\ NumberOf(c[i].mark) = number

\* A call that returns has written if and only if it says so, and over the value that its result is computed from.
\* set and discard_many return nothing. They may also end because another client's write has superseded them.
ResultIsTrue ==
    \A i \in Slots :
        c[i].outcome \in {"read", "written"} /\ c[i].call.name \notin {"set", "discard_many"} =>
            LET effects == EffectsOf(etcd, NumberOf(c[i].mark))
            IN  /\ Cardinality(effects) = IF c[i].outcome = "written" THEN 1 ELSE 0
                /\ \A change \in effects : change.found = c[i].old.value

\* A call ends in doubt only on v2, and only for one of two reasons. Either etcd has forgotten its history since the
\* call's read, or this call and another have deleted without claims.
DoubtHasCause ==
    \A i \in Slots :
        c[i].outcome = "in doubt" =>
            /\ ~V3
            /\ \/ c[i].old.read_at < etcd.forgotten
               \/ c[i].has_intent /\ (etcd.concluded > 0 \/ ~(etcd.intents \subseteq {c[i].mark}))

\* A call raises a timeout only if its time has run out. Without this, giving up would satisfy EventuallyReturns.
StopHasCause ==
    \A i \in Slots :
        c[i].outcome = "timed out" => Cardinality({k \in Slots : c[k].outcome = "timed out"}) <= GiveUps - left.give_ups

-----------------------------------------------------------------------------
(* The refinement of AtomicStore. A call that writes takes effect when etcd applies its write, whether or not the *)
(* client learns of that. Any other call takes effect with its last read of the key.                              *)

\* The latest call of client x. What a verification will find is already fixed at the read before it.
CallOf(x, began) ==
    LET Has(y, status) ==
            [call |-> Numbered(y), began |-> began, status |-> status,
             result |-> IF status = "done" THEN Returned(y) ELSE None]
        verified == IF x.pc = "verify" THEN OnVerify(x, CancelledAt(etcd, x.seen.mark)) ELSE x
    IN  CASE x.mark = 0 -> Has(x, "none")
          [] x.outcome \in {"in doubt", "timed out"} -> Has(x, "raised")
          [] verified.outcome \in {"read", "written"} -> Has(verified, "done")
          [] OTHER -> Has(x, IF EffectsOf(etcd, NumberOf(x.mark)) = {} THEN "pending" ELSE "done")

\* The atomic store that the variables of this module stand for.
Atomic == INSTANCE AtomicStore WITH
    Clients <- Slots,
    Calls <- [name : Names, argument : Nat, expected : Nat, number : Nat],
    First <- IF Filled THEN 1 ELSE None,
    value <- ValueIn(etcd),
    calls <- [i \in Slots |-> CallOf(c[i], etcd.began[i])],
    sets <- SetsDone,
    late <- {call \in abandoned : EffectsOf(etcd, call.number) = {}}

\* Each step is a step of the atomic store, or changes nothing that it speaks of.
ImplementsAtomicStore == Atomic!Spec

\* Every call ends, unless it waits for a key that is absent. So the store also keeps AtomicStore's promise for waits.
EventuallyReturns ==
    /\ []<>(\A i \in Slots : c[i].pc = "idle" \/ Meaning!IsBlocked(c[i].call, ValueIn(etcd)))
    /\ Atomic!NoCallStays

-----------------------------------------------------------------------------
(* What must be violated, to show that the situations which the invariants are about can be reached *)

\* etcd never holds a value that the store ignores. PyTorch's store and rallypoint 0.5.0 would return it.
NeverVoid == etcd.key.value = ValueIn(etcd)

\* No call ends in doubt.
NeverInDoubt == \A i \in Slots : c[i].outcome # "in doubt"

\* No call goes on with a creation whose history etcd has forgotten.
NeverResolved == \A i \in Slots : c[i].pc # "deletions"

\* No write takes effect after its call has timed out.
NeverLate == \A call \in abandoned : EffectsOf(etcd, call.number) = {}
=============================================================================
