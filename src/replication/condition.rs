//! The switches of the protocol's conditions.
//!
//! Invariant: each has a schedule in `tests/replication/counterexamples` that fails if it is
//! switched off.

macro_rules! conditions {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A condition of the protocol, which the model checker can switch off. In a release, all
        /// are on.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Condition {
            $($(#[$doc])* $name,)*
        }

        impl Condition {
            /// Every condition, in the order of the rules.
            pub const ALL: &[Condition] = &[$(Condition::$name,)*];
        }
    };
}

conditions! {
    /// Rule 1: a reply waits until the whole ISR has the records before it.
    AckFromAll,
    /// Rule 1: a primary answers no read of a slot while only it may have a write.
    NoDirtyRead,
    /// Rule 1: nor does a follower, while a third member may lack a write.
    FollowerWaits,
    /// Rules 1 and 8: a follower accepts a record or a chunk only at its own position.
    InOrder,
    /// Rule 2: a read needs a lease from every member, not only from the primary.
    LeaseFromAll,
    /// Rule 2: a write needs the same leases as a read.
    WriteNeedsLeases,
    /// Rule 2: a lease carries the promises that its grantor has made.
    LeaseRevokes,
    /// Rule 2: a node that has stalled serves nothing until a new election.
    StallFences,
    /// Rule 2: a node does not count its own stall as the silence of others.
    StallIsNoSilence,
    /// Rule 2: a node sends only probes to one that is silent.
    SilenceIsMutual,
    /// Rule 2: a node shortens its timeouts only once its longer leases have ended.
    TimeoutsOutlastLeases,
    /// Rule 2: a node's lease to itself is longer than usual only as far as those from most other
    /// nodes are.
    OwnLeaseFromMajority,
    /// Rule 3: a retry gets the recorded result.
    Results,
    /// Rule 3: a request is valid only in the epoch that it names.
    RequestEpoch,
    /// Rule 3: a request below its coordinator's watermark is refused.
    Watermark,
    /// Rule 3: a coordinator that retries no longer takes the reply to an earlier attempt.
    RetryAbandons,
    /// Rule 4: a node that has promised an epoch takes no part in older ones.
    PromiseFences,
    /// Rule 4: no two proposers use one epoch.
    UniqueEpoch,
    /// Rule 4: a starting node votes only once it has the rows of all others.
    TableAtJoin,
    /// Rule 4: a node gives its rows only to a node that it counts as a voter.
    KnownAtJoin,
    /// Rule 4: a leaving node exits only once all others have its rows.
    TableAtLeave,
    /// Rule 5: without a majority, a proposer gives up only on nodes that are gone.
    Majority,
    /// Rule 5: an election starts over if a node that may hold a complete replica becomes silent.
    SilenceRestarts,
    /// Rule 5: a proposer does not skip a node that may hold a complete replica.
    SkipOnlyWitnesses,
    /// Rule 5: only a member that was serving skips witnesses.
    SkipNeedsServing,
    /// Rule 5: a reported row that is in no member's history empties the slot.
    GapEmpties,
    /// Rule 5: a row that is not in the proposer's history is replaced only if its members promise
    /// or are gone.
    ForeignRowWaits,
    /// Rule 6: only the holder of the best replica completes an election.
    BestReplica,
    /// Rule 6: of two replicas that lose as much, the one that a majority has elected is better.
    MajorityWinsTie,
    /// Rule 6: a replica joins the ISR only if its log is a prefix of the best one.
    PrefixJoins,
    /// Rule 7: the whole new ISR starts an epoch before any node commits it.
    StartBeforeCommit,
    /// Rule 7: an epoch is committed before it is activated.
    CommitBeforeActivate,
    /// Rule 7: a node whose promise was not counted commits only a descendant of what it has.
    LateCommit,
    /// Rule 8: a learner ignores the messages of its earlier transfers.
    TransferId,
    /// Rule 9: a primary replicates its evictions, including those from before it was the primary.
    EvictionIsWrite,
    /// Rule 9: a replica does not answer for a key that it has evicted on its own.
    PendingIsNoMiss,
    /// Rule 10: the winner deletes the keys that the other members may have written.
    MergeDeletes,
    /// Rule 10: a write that changes nothing, and a retry, are in the write set too.
    NoOpCounts,
    /// Rule 10: a write set is trusted only by a history that has its base epochs.
    Bases,
    /// Rule 10: the winner answers for the losers' writes in later merges.
    WinnerInherits,
    /// Rule 10: a replica that was emptied for a gap loses to one that has the gap's data.
    EmptiedLoses,
    /// Rule 10: it has a second write set, for a merge with that one.
    SecondWriteSet,
    /// Rule 10: a flush is in the write set as its scopes.
    FlushMergesScope,
    /// Rule 11: an election needs the quorum.
    Quorum,
    /// Rule 11: the quorum is at least a majority of the cluster.
    QuorumIsMajority,
    /// Rule 11: a member serves only while it has a quorum lease.
    QuorumLease,
    /// Rule 11: once its quorum lease has ended, a node serves nothing until a new election.
    QuorumLossFences,
    /// Rule 11: a voter waits for a member until its leases to that member have ended.
    WaitOutlastsLeases,
    /// Rule 11: it also waits for the leases that it may have granted before a restart.
    WaitFromStart,
    /// Rule 11: it waits for a dead member for the repair delay.
    WaitForDead,
    /// Rule 11: its later leases tell the member that it has given up.
    GivingUpRevokes,
    /// Rule 11: a gap must be the row of a quorum.
    GapNeedsQuorum,
    /// Rule 11: only the highest row is waited for, or can be a gap.
    HighestRow,
    /// Rule 11: an epoch that drops out of a history raises its floor.
    Floor,
    /// Rule 11: so does a gap.
    GapRaisesFloor,
    /// Rule 11: a slot without a row counts its epochs from the wall clock.
    EpochsFromClock,
    /// Progress: a strict node copies a row whose members do not run.
    OrphanRowsSpread,
    /// Rule 12: a node that has left the cluster calls no election.
    ExitEndsElections,
    /// Rule 12: the roster keeps a member that has stopped.
    RosterKeepsLeavers,
    /// Rule 12: it also keeps the nodes of the last file's roster.
    RosterIsInherited,
    /// Rule 12: an offer counts only while its node is in contact.
    LiveOffers,
    /// Rule 12: a node deletes its file before it votes.
    ConsumeFirst,
    /// Rule 12: a node that joins a running cluster restores nothing.
    NeverLate,
    /// Rule 12: a file vouches only for a replica that descends from its row.
    VouchByHistory,
    /// Rule 12: without a quorum, the whole roster must vouch.
    RosterVouches,
    /// Rule 12: in a strict cluster, a quorum must.
    QuorumVouches,
    /// Rule 12: the copies of one file count once.
    CountOnce,
    /// Rule 12: a restored replica begins an epoch of its own.
    OwnEpoch,
    /// Rule 12: a strict node also restores its rows.
    RowsReturn,
    /// Progress: no election is repeated that the same broken link would undo.
    ElectConnected,
    /// Trigger: another member is silent or lags.
    ElectOnFailure,
    /// Trigger: a member does not serve, and no proposer is at work.
    ElectWhenFenced,
    /// Trigger: no member is left.
    ElectWhenOrphaned,
    /// Trigger: a node has a row or a promise that the primary cannot replace.
    ElectOnConflict,
    /// Trigger: the ISR can get closer to the ring's owners.
    ElectToMove,
    /// Transactions, rule 1: a write within one slot waits for the locks on its keys.
    WriteWaits,
    /// Transactions, rule 2: a transaction that waits wounds the younger holders.
    OlderWounds,
    /// Transactions, rule 3: without its token, a transaction prepares only if its keys are
    /// unchanged.
    PrepareValidates,
    /// Transactions, rule 3: it prepares only if no other has locked its keys.
    PrepareLocks,
    /// Transactions, rule 3: it commits only once every slot has prepared.
    AllPrepare,
    /// Transactions, rule 3: the other slots follow the verdict of the home slot.
    HomeDecides,
    /// Transactions, rule 3: it does not prepare in a slot in which it has ended.
    EndIsFinal,
    /// Transactions, rule 4: a read waits for an intent that writes its key.
    ReadWaits,
    /// Transactions, rule 4: one that only reads confirms its locks.
    ReaderConfirms,
    /// Transactions, rule 5: an election keeps the intents.
    IntentsSurvive,
    /// Transactions, rule 5: a learner gets the intents.
    IntentsMove,
    /// Transactions, rule 5: a primary ends the transactions of a silent coordinator.
    SilenceAborts,
    /// Transactions, rule 5: the home keeps a commit until the transaction is closed.
    DecisionsLast,
    /// Transactions, rule 5: a learner gets the decisions.
    DecisionsMove,
    /// Transactions, rule 5: the answer to a poll closes no transaction that began after it.
    AnswerClosesOlder,
    /// Transactions, rule 5: a dead coordinator's decisions last while the node lacks a quorum.
    SweepNeedsQuorum,
    /// Transactions, rule 5: a home that has neither an intent nor a decision answers `Aborted`.
    PresumedAbort,
    /// Transactions, rule 5: if the decision may be lost, the keys of an intent are deleted.
    LostDecisionDeletes,
    /// Transactions, rule 5: so it may if the home does not descend from the commit's epoch.
    ForeignCommitDeletes,
    /// Transactions, rule 5: one whose request to commit went unanswered does not restart.
    NoRestartInDoubt,
    /// Transactions, rule 6: a flush revokes the tokens of its slot.
    FlushRevokes,
    /// Transactions, rule 6: a flush or a merge also deletes from intents.
    FlushTrimsIntents,
}
