//! The transaction workload. Clients move amounts between three keys of one slot, in pipelines of
//! `MULTI` blocks, and read all three with `MGET`. The sum must be zero in every read.
//!
//! A transfer changes two of the keys. A later transfer therefore does not cover up a lost half.

use std::rc::Rc;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Duration, sleep};

use super::rmw::to_outcome;
use super::{Workload, now_ms};
use crate::client::{NIL, redis_pipeline};
use crate::history::check_availability_in_turn;
use crate::operation::{Action, Operation};

/// The key whose slot the accounts share.
pub(crate) const ACCOUNTS_KEY: usize = 3_001;
const ACCOUNTS: usize = 3;
const TRANSFERS_PER_PIPELINE: usize = 3;
const PAUSE_MS: std::ops::Range<u64> = 5..60;

/// A transfer or a read. Both are recorded as conditional writes, because both need the primary.
pub(super) struct Step {
    operation: Operation,
    /// What a read saw.
    sum: Option<i64>,
    /// The number of steps in its pipeline.
    pipelined: usize,
}

/// Returns the commands that move `amount` from one account to the next.
pub(crate) fn transfer(from: usize, amount: i64) -> [String; 4] {
    let (debit, credit) = (account(from), account((from + 1) % ACCOUNTS));
    [
        "MULTI".into(),
        format!("DECRBY {debit} {amount}"),
        format!("INCRBY {credit} {amount}"),
        "EXEC".into(),
    ]
}

/// Like [`transfer`], but a script credits the amount. It learns of that key only at the primary.
fn scripted_transfer(from: usize, amount: i64) -> [String; 4] {
    let script = "redis.call('get',ARGV[1])return(redis.call('incrby',ARGV[2],ARGV[3]))";
    let mut commands = transfer(from, amount);
    commands[2] = format!(
        "EVAL {script} 0 {} {} {amount}",
        account(from),
        account((from + 1) % ACCOUNTS)
    );
    commands
}

/// Returns the command that reads all accounts.
pub(crate) fn read_accounts() -> String {
    format!(
        "MGET {}",
        (0..ACCOUNTS).map(account).collect::<Vec<_>>().join(" ")
    )
}

/// Adds up the reply to [`read_accounts`]. Returns `None` for an error.
pub(crate) fn sum(balances: &[String]) -> Option<i64> {
    balances
        .iter()
        .map(|balance| {
            if balance == NIL {
                Some(0)
            } else {
                balance.parse::<i64>().ok()
            }
        })
        .sum()
}

fn account(number: usize) -> String {
    format!("{{k{ACCOUNTS_KEY}}}{number}")
}

impl Workload {
    pub(super) async fn transfer(self: Rc<Workload>, mut random: StdRng) -> Vec<Step> {
        let mut steps = Vec::new();
        while now_ms() < self.until_ms {
            if let Some(node) = self.random_node(&mut random) {
                let transfers = [0, 0, 0, 1, TRANSFERS_PER_PIPELINE, TRANSFERS_PER_PIPELINE]
                    [random.random_range(0..6)];
                let transfer = if transfers == 1 {
                    scripted_transfer
                } else {
                    transfer
                };

                let commands = (0..transfers).map(|_| {
                    transfer(
                        random.random_range(0..ACCOUNTS),
                        random.random_range(1..1000),
                    )
                });
                steps.extend(
                    self.send_transfers(node, commands.flatten().collect())
                        .await,
                );
            }

            sleep(Duration::from_millis(random.random_range(PAUSE_MS))).await;
        }
        steps
    }

    /// Sends transfers to `node`, or a read if there are none.
    async fn send_transfers(&self, node: usize, transfers: Vec<String>) -> Vec<Step> {
        let begun = self.begin_unrecorded(ACCOUNTS_KEY, node, Action::Create("transfer".into()));
        let (is_read, read) = (transfers.is_empty(), [read_accounts()]);
        let replies = match redis_pipeline(
            self.address(node),
            if is_read { &read } else { &transfers },
        )
        .await
        {
            Ok(replies) => replies.into_iter().rev().step_by(4).map(Ok).collect(),
            Err(failure) => vec![Err(failure)],
        };

        let pipelined = (transfers.len() / 4).max(1);
        let step = |reply: Result<Vec<String>, _>| {
            let sum = reply.as_deref().ok().and_then(sum).filter(|_| is_read);
            // The credit comes first, because a script can fail although the debit has succeeded.
            let text = |reply: Vec<String>| reply.into_iter().rev().collect();
            let (outcome, _) =
                to_outcome(reply.map(|reply| sum.map_or(text(reply), |sum| format!(":{sum}"))));
            let end = Some((self.history.borrow_mut().next_time(now_ms()), outcome));
            let operation = Operation {
                end,
                ..begun.clone()
            };
            Step {
                operation,
                sum,
                pipelined,
            }
        };

        replies.into_iter().map(step).collect()
    }

    /// Checks that every read, and a final one, saw a sum of zero, and that requests fail only
    /// when other writes may.
    pub(super) async fn check_transfers(&self, mut steps: Vec<Step>) {
        if steps.is_empty() {
            return;
        }

        steps.extend(self.send_transfers(0, Vec::new()).await);
        steps.sort_by_key(|step| step.operation.start);

        let schedule = self.injected.borrow().clone();
        let anomalies = schedule.allowed_anomalies(ACCOUNTS_KEY);

        let mut verdicts: Vec<_> = steps
            .iter()
            .map(|step| check_availability_in_turn(&step.operation, step.pipelined, &anomalies))
            .collect();
        if let Some(Step {
            operation: read,
            sum,
            ..
        }) = steps
            .iter()
            .find(|step| step.sum.is_some_and(|sum| sum != 0))
        {
            verdicts.push(Err(format!(
                "half a commit is visible: the sum is {sum:?} in {read}"
            )));
        }

        for verdict in verdicts {
            self.record("transfer", verdict);
        }
    }
}
