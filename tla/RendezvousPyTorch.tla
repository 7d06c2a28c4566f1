------------------------- MODULE RendezvousPyTorch --------------------------
(***************************************************************************)
(* PyTorch's own class, defects included, alone or in a group with ours.   *)
(* Twin of model/etcd/pytorch.py; "upstream" names lines of PyTorch 2.13's *)
(* etcd_rendezvous.py.                                                     *)
(*                                                                         *)
(* Its worker reads the document again before each compare-and-swap and    *)
(* after each write, goes on only if the document is the one it expects,   *)
(* and starts over when a request fails.  It shares the document, etcd,    *)
(* the faults and the properties with Rendezvous: the cfg file puts the    *)
(* operators Either... of the last section in the place of ours.           *)
(***************************************************************************)
EXTENDS Rendezvous

CONSTANT Theirs     \* slots of PyTorch's workers in a group of ours

Upstream == FALSE   \* there are only PyTorch's workers: the cfg file says Upstream <- Always
Always == TRUE

IsTheirs(x) == Upstream \/ x.id[1] \in Theirs

-----------------------------------------------------------------------------
(* What it asks *)

RankKey(x, v) == <<"rank", v, x.rank>>

Unsigned == [NoDoc EXCEPT !.status = "setup"]

\* Repetitions count (L-K).
Appended(d, keys) == LET c == [d EXCEPT !.keeps = @ \o keys] IN IF Len(c.keeps) = c.size THEN Final(c) ELSE c

\* Nobody can tell who waits, or whether it is still there (L-B, L-C, L-M).
OneMore(d, x) == [d EXCEPT !.waiting = @ + 1]

\* Who dies before the version is final keeps its place (L-N).
WatchedIfFinal(x, d) == IF d.status = "final" THEN Elements(d.keeps) ELSE {}

TheirWant(x) ==
    CASE x.pc \in {"read", "join_read", "peers_read", "confirm_read", "final_read", "announce_read", "monitor_read",
                   "close_read"} -> OfDoc("get", NoDoc, NoDoc, FALSE)
      [] x.pc \in Waits -> OfDoc("await", x.seen, NoDoc, FALSE)
      [] x.pc = "init" -> OfCount("create", 0, 0)
      [] x.pc = "create" -> OfDoc("create", NoDoc, Unsigned, TRUE)
      [] x.pc = "counter" -> OfCount("get", 0, 0)
      [] x.pc = "bump" -> OfCount("cas", x.seen.version, x.version)
      [] x.pc = "mkdir" -> OfDir("mkdir", x.version)
      [] x.pc = "publish" -> OfDoc("cas", Unsigned, Joinable(x.version, None), FALSE)
      [] x.pc = "join" -> SwapDocument(x, Admitted(x.seen, None, x))
      [] x.pc = "freeze" -> SwapDocument(x, Frozen(x.seen))
      [] x.pc = "keep_alive" -> OfKey("put", RankKey(x, x.version))
      [] x.pc = "confirm" -> SwapDocument(x, Appended(x.seen, <<RankKey(x, x.version)>>))
      [] x.pc = "announce" -> SwapDocument(x, OneMore(x.seen, x))
      [] x.pc = "alive" -> OfDir("list", x.version)
      [] x.pc = "destroy" -> OfDoc("cad", x.seen, NoDoc, FALSE)
      [] x.pc = "publish_address" -> OfAddress("put", x.version)
      [] x.pc = "await_address" -> OfAddress("await", x.version)
      [] x.pc = "close" -> OfDoc("cas", x.seen, ClosedOf(x.seen, ""), FALSE)
      [] OTHER -> OfKey("none", None)

SeesLoss(x) == ~Changed(x) /\ ~(WatchedIfFinal(x, x.seen) \subseteq store.keys)

TheirAnswered(x) ==
    CASE x.pc \in Waits -> Changed(x) \/ SeesLoss(x)
      [] x.pc = "await_address" -> HasAddress(x)
      [] OTHER -> TRUE

-----------------------------------------------------------------------------
(* What it makes of a reply *)

\* It stops to renew its keep-alive, and everybody waits until that has run out (L-P).  Upstream 295-304.
StartOver(x) == Idle(x, "create")

Fatal(x) == At(x, "fatal")

\* It reads again, also after its own success whose reply was lost (L-J, L-K, L-M).
Refused(x, d, phase) == IF d = NoDoc THEN StartOver(x) ELSE Phase(x, phase)

\* Only the constructor makes the counter: nobody does once it is lost (L-A).
CountsOn(x) == IF store.count = NoCount THEN Fatal(x) ELSE Bumping(x, store.count)

\* Its own directory, if the reply was lost.
DirectoryThere(x) == StartOver(x)

\* ok: the request was carried out; d: the document after it; lost: it has seen that a keep-alive is gone.
TheirStep(x, ok, d, lost) ==
    CASE x.pc = "init" -> At(x, "create")                                   \* pytorch._on_init; upstream 264-270
      [] x.pc = "create" -> At(x, IF ok THEN "counter" ELSE "read")         \* pytorch._on_create; upstream 473-478, 361
      [] x.pc = "read" ->                                                   \* pytorch._on_read; upstream 362-377
            IF d = NoDoc THEN StartOver(x)
            ELSE IF d.status = "closed" THEN Idle(x, "closed")
            ELSE IF d.status = "final" THEN [At(x, "announce_read") EXCEPT !.version = d.version]
            ELSE IF d.status = "joinable" /\ d.size < MaxOf(x) THEN [At(x, "join_read") EXCEPT !.version = d.version]
            ELSE [At(x, "wait") EXCEPT !.seen = d]
      [] x.pc = "wait" -> StartOver(x)                                      \* pytorch._on_wait; upstream 377-378
      [] x.pc = "counter" -> CountsOn(x)                                    \* pytorch._on_counter; upstream 481
      [] x.pc = "bump" -> IF ok THEN Phase(x, "mkdir") ELSE Fatal(x)        \* pytorch._on_bump; upstream 482-487
      [] x.pc = "mkdir" ->                                                  \* pytorch._on_mkdir; upstream 494-499
            IF ok THEN Phase(x, "publish") ELSE DirectoryThere(x)
      [] x.pc = "publish" ->                                                \* pytorch._on_publish; upstream 504-514
            IF ok THEN Phase(x, "join_read") ELSE StartOver(x)
      [] x.pc = "join_read" ->                                              \* pytorch._on_join_read; upstream 521-537
            IF IsExpected(x, d, "joinable") /\ d.size < MaxOf(x) THEN Seeing(x, "join", d) ELSE StartOver(x)
      [] x.pc = "join" ->                                                   \* pytorch._on_join; upstream 539-564
            IF ok THEN Phase([x EXCEPT !.rank = x.seen.size], "peers_read") ELSE Refused(x, d, "join_read")
      [] x.pc \in {"peers_read", "peers"} ->                                \* pytorch._on_peers; upstream 568-584, 764-814
            IF IsExpected(x, d, "joinable") THEN ContinueAt(x, "peers", d)
            ELSE IF IsExpected(x, d, "frozen") THEN Phase(x, "confirm_read") ELSE StartOver(x)
      [] x.pc = "freeze" ->                                                 \* pytorch._on_freeze; upstream 777-795
            IF ok THEN Phase(x, "peers_read") ELSE Refused(x, d, "peers_read")
      [] x.pc = "confirm_read" ->                                           \* pytorch._on_confirm_read; upstream 591-601
            IF IsExpected(x, d, "frozen") THEN ContinueAt(x, "keep_alive", d) ELSE StartOver(x)
      [] x.pc = "keep_alive" -> [x EXCEPT !.pc = "confirm"]                 \* pytorch._on_keep_alive; upstream 603-606
      [] x.pc = "confirm" ->                                                \* pytorch._on_confirm; upstream 608-632
            IF ok THEN Phase([x EXCEPT !.lease = RankKey(x, x.version)], "final_read")
            ELSE Refused(x, d, "confirm_read")
      [] x.pc \in {"final_read", "wait_final"} ->                           \* pytorch._on_wait_final; upstream 636-652
            IF IsExpected(x, d, "final") THEN StartAddressExchange([Phase(x, "member") EXCEPT !.world = d.size])
            ELSE IF IsExpected(x, d, "frozen") THEN ContinueAt(x, "wait_final", d) ELSE StartOver(x)
      [] x.pc = "announce_read" ->                                          \* pytorch._on_announce_read; upstream 661-664
            IF IsExpected(x, d, "final") THEN Seeing(x, "announce", d) ELSE StartOver(x)
      [] x.pc = "announce" ->                                               \* pytorch._on_announce; upstream 667-678
            IF ok THEN Phase(x, "monitor_read") ELSE Refused(x, d, "announce_read")
      [] x.pc \in {"monitor_read", "monitor"} ->                            \* pytorch._on_monitor; upstream 690-693, 735-746
            IF IsExpected(x, d, "final") THEN Seeing(x, IF lost THEN "destroy" ELSE "alive", d) ELSE StartOver(x)
      [] x.pc = "alive" ->                                                  \* pytorch._on_alive; upstream 698-704
            IF x.version \notin store.dirs THEN StartOver(x)
            ELSE Seeing(x, IF Elements(x.seen.keeps) \subseteq store.keys THEN "monitor" ELSE "destroy", x.seen)
      [] x.pc = "destroy" -> StartOver(x)                                   \* pytorch._on_destroy; upstream 716-727
      [] x.pc = "publish_address" -> [x EXCEPT !.pc = "member"]             \* pytorch._on_publish_address; upstream 178
      [] x.pc = "await_address" -> [x EXCEPT !.pc = "member"]               \* pytorch._on_await_address; upstream 178
      [] x.pc = "close_read" ->                                             \* pytorch._on_close_read; upstream 829-833
            IF d = NoDoc THEN Fatal(x)
            ELSE IF d.status = "closed" THEN Idle(x, "closed") ELSE [x EXCEPT !.pc = "close", !.seen = d]
      [] x.pc = "close" ->                                                  \* pytorch._on_close; upstream 835-846
            IF ok THEN Idle(x, "closed") ELSE At(x, "close_read")

\* Who waits for an address that nobody will publish dies of its store's timeout (L-S).  Upstream 297-298, 744, 864.
TheirTimedOut(x) == IF x.pc = "await_address" THEN [x EXCEPT !.pc = "fatal"] ELSE Idle(x, "timed_out")

\* A waiting worker is counted again (L-C), and a member stops to renew its keep-alive (L-V).  Upstream 330-336, 893-899.
TheirCutOff(x) == IF x.pc \in Ended THEN [x EXCEPT !.lease = None] ELSE StartOver(x)

\* It counts who waits behind whatever version is current, room or not, and is told nothing else (L-W, R63).
TheirStanding == IF store.doc.status = "final" THEN store.doc.waiting ELSE 0

\* A key that was written just now lives for its TTL, too.
HeldOrWritten(x) == IF x.pc = "confirm" /\ x.lease = None THEN KeepAliveKey(x, x.version) ELSE x.lease

-----------------------------------------------------------------------------
(* The actions that ours does not have *)

TheirReplied(i, ok) == w' = [w EXCEPT ![i] = TheirStep(w[i], ok, store'.doc, SeesLoss(w[i]))]

Take(i) == \E r \in {TheirWant(w[i])} : \E a \in {Apply(r)} : CarriedOut(a) /\ TheirReplied(i, a.ok)

InitCounter(i) == w[i].pc = "init" /\ Take(i)
MakeDirectory(i) == w[i].pc = "mkdir" /\ Take(i)
JoinRead(i) == w[i].pc = "join_read" /\ Take(i)
PeersRead(i) == w[i].pc = "peers_read" /\ Take(i)
ConfirmRead(i) == w[i].pc = "confirm_read" /\ Take(i)
KeepAlive(i) == w[i].pc = "keep_alive" /\ Take(i)
FinalRead(i) == w[i].pc = "final_read" /\ Take(i)
AnnounceRead(i) == w[i].pc = "announce_read" /\ Take(i)
MonitorRead(i) == w[i].pc = "monitor_read" /\ Take(i)

ClosesForAll(x) == IsTheirs(x)

\* Who has given up ends the job of all others, too (R112).
\* pytorch.outcomes; upstream 191-192.
CloseForAll(i) ==
    /\ w[i].pc \in {"timed_out", "mismatch", "fatal"}
    /\ ClosesForAll(w[i])
    /\ store.doc # NoDoc
    /\ Look(i, At(w[i], "close_read"))

-----------------------------------------------------------------------------
(* Each worker is one machine or the other *)

Ours == INSTANCE Rendezvous

EitherFresh(id) == IF IsTheirs(Blank(id)) THEN At(Blank(id), "init") ELSE Ours!Fresh(id)
EitherWant(x) == IF IsTheirs(x) THEN TheirWant(x) ELSE Ours!Want(x)
EitherAnswered(x) == IF IsTheirs(x) THEN TheirAnswered(x) ELSE Ours!Answered(x)
EitherReplied(i, ok, done, refused) ==
    IF IsTheirs(w[i]) THEN TheirReplied(i, ok) ELSE w' = [w EXCEPT ![i] = IF ok THEN done ELSE refused]
EitherReenter(x) == IF IsTheirs(x) THEN StartOver(x) ELSE Ours!Reenter(x)
EitherTimedOut(x) == IF IsTheirs(x) THEN TheirTimedOut(x) ELSE Ours!TimedOut(x)
EitherCutOff(x) == IF IsTheirs(x) THEN TheirCutOff(x) ELSE Ours!CutOff(x)
EitherUnanswered(x) == IF IsTheirs(x) THEN x ELSE Ours!Unanswered(x)
EitherKeepAliveKey(x, v) == IF IsTheirs(x) THEN RankKey(x, v) ELSE Ours!KeepAliveKey(x, v)
EitherStanding(x) == IF IsTheirs(x) THEN TheirStanding ELSE Ours!MembershipStatus(x)
EitherResultsOf(x) ==
    IF IsTheirs(x) THEN [num_nodes_waiting |-> IF x.pc = "member" THEN MembershipStatus(x) ELSE 0]
    ELSE Ours!ResultsOf(x)
EitherMayFinish(x) == ~IsTheirs(x) /\ Ours!MayFinish(x)
EitherDecides(x) == ~ClosesForAll(x) /\ Ours!Decides(x)
EitherIsBetween(x) == x.pc = "init" \/ Ours!IsBetween(x)
EitherIsBehind(x) == x.pc \in {"announce_read", "monitor_read"} \/ Ours!IsBehind(x)

EitherProgress(i) ==
    \/ Opening(i) \/ InitCounter(i) \/ MakeDirectory(i)
    \/ Gathering(i) \/ JoinRead(i) \/ PeersRead(i) \/ ConfirmRead(i) \/ KeepAlive(i) \/ FinalRead(i)
    \/ Queueing(i) \/ AnnounceRead(i) \/ MonitorRead(i)
    \/ Ending(i)

EitherDecision(i) == Succeed(i) \/ FailForGood(i) \/ CloseForAll(i)

\* In a group of ours, nothing is promised of what PyTorch's workers are told, or of the numbers of their versions.
EitherPromised == Members \ Theirs
EitherIsReused(d) == (Upstream \/ (d.bounds = None) = (Bounds(w[0]) = None)) /\ Ours!IsReused(d)

\* The cfg file has not forgotten them.
ASSUME \A i \in Slots : IsTheirs(Blank(<<i, 0>>)) => Fresh(<<i, 0>>).pc = "init"
=============================================================================
