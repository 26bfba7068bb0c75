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
    /// Views, rule 1: a node accepts nothing below its promise.
    PromiseKept,
    /// Views, rule 1: a view builds on the highest reported record.
    HighestRecord,
    /// Views, rule 1: both rounds need more than half of that record's members.
    Quorum,
    /// Views, rule 1: exactly half suffices only if the other half is gone.
    HalfNeedsGone,
    /// Views, rule 1: they also need a quorum of each roster back to the last formed view.
    EarlierRosters,
    /// Views, rule 1: a doubted node has failed only if most voters do not hear it.
    DoubtIsConfirmed,
    /// Views, rule 2: a node writes each vote to its lifelines before it sends it.
    WriteBeforeVote,
    /// Views, rule 2: a reset proves nothing.
    OnlyFinProves,
    /// Views, rule 2: the record in a proof counts like that in a promise.
    ProofHasRecord,
    /// Views, rule 2: a proof counts only for epochs above its promise.
    ProofHasPromise,
    /// Views, rule 3: a node stops serving a changed group when it installs the view.
    InstallFences,
    /// Views, rule 3: a replica that has reported its position acknowledges no further record.
    ReportIsFinal,
    /// Views, rule 3: each slot continues from the holder with its longest log.
    LongestLog,
    /// Views, rule 3: a node serves a group only once all of its nodes have started it.
    AllStart,
    /// Views, rule 3: holders drop out only if one that stays has promised.
    HoldersContinue,
    /// Views, rule 3: a joiner is promoted only once it has served.
    ActiveBeforePlan,
    /// Views, rule 3: a group that restarts replaces the replicas that its holders have from before.
    RestartEmpties,
    /// Views, rule 3: a group waits for the repair delay, unless no holder can return.
    WaitForFailed,
    /// Views, rule 4: a node needs a lease from every other node of a group, not only from the primary.
    LeaseFromAll,
    /// Views, rule 4: a write needs the same leases as a read.
    WriteNeedsLeases,
    /// Views, rule 4: a lease counts only once its receiver has installed the grantor's view.
    LeaseNamesView,
    /// Views, rule 4: a group starts only once the leases to its dropped nodes have ended.
    StartOutlastsLeases,
    /// Views, rule 4: a node serves only under a long lease.
    LongLease,
    /// Views, rule 4: a grant counts toward it only once the node has installed the grantor's record.
    LeaseNamesRecord,
    /// Views, rule 4: a node serves only while it is a member.
    OnlyMembersServe,
    /// Views, rule 4: a group restarts only after it has waited, unchanged, for a long lease.
    RestartOutlastsLeases,
    /// Views, rule 5: each seed of each founder is a founder too, or refuses connections.
    SeedsAccounted,
    /// Views, rule 5: most of each founder's seeds are founders.
    MostSeedsFound,
    /// Views, rule 5: a silent member is given up only if most node IDs answer.
    GivingUpNeedsMost,
    /// Views, rule 5: a node without a quorum starts over once no absent member can return.
    StartOverAlone,
    /// Views, rule 5: of two clusters that meet, one starts over.
    OneClusterYields,
    /// Views, rule 6: a member leaves only if most of the remaining ones have promised.
    LeaveKeepsQuorum,
    /// Views, rule 6: a node resets its lifelines before it saves.
    SaveResets,
    /// Views, rule 6: a file is complete only once the leases that its node has granted have ended.
    SaveOutlastsLeases,
    /// Views, rule 6: an heir deletes its file before its first vote.
    ConsumeFirst,
    /// Views, rule 6: an heir that lacks slots continues a group only once the group has waited.
    PartialFileWaits,
    /// Views, rule 6: a group does not restart while the heir of a holder loads its file.
    WaitForLoading,
    /// Views, rule 6: nor while a holder has saved keys that may not be evicted.
    WaitForSaved,
    /// Logs, rule 1: a reply waits until the whole ISR has the records before it.
    AckFromAll,
    /// Logs, rule 1: a primary answers no read of a slot while only it may have a write.
    NoDirtyRead,
    /// Logs, rule 1: nor does a follower, while a third member may lack a write.
    FollowerWaits,
    /// Logs, rules 1 and 3: a follower accepts a record or a chunk only at its own position.
    InOrder,
    /// Logs, rule 2: a retry gets the recorded result.
    Results,
    /// Logs, rule 2: a request is valid only in the epoch that it names.
    RequestEpoch,
    /// Logs, rule 2: a request below its coordinator's watermark is refused.
    Watermark,
    /// Logs, rule 2: a coordinator that retries no longer takes the reply to an earlier attempt.
    RetryAbandons,
    /// Logs, rule 3: a learner ignores the messages of its earlier transfers.
    TransferId,
    /// Logs, rule 4: a primary replicates its evictions, including those from before it was the primary.
    EvictionIsWrite,
    /// Logs, rule 4: a replica does not answer for a key that it has evicted on its own.
    PendingIsNoMiss,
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
    /// Transactions, rule 5: a failover keeps the intents.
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
    /// Transactions, rule 6: a flush revokes the tokens of its slot.
    FlushRevokes,
    /// Transactions, rule 6: a flush also deletes from intents.
    FlushTrimsIntents,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn specification_has_each_condition() {
        let specification = concat!(
            include_str!("views/README.md"),
            include_str!("logs/README.md"),
            include_str!("transaction/README.md")
        );
        for condition in Condition::ALL {
            assert!(
                specification.contains(&format!("- `{condition:?}`: ")),
                "{condition:?}"
            );
        }
    }
}
