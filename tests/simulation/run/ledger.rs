//! The workload of transactions across slots. Clients append unique items to a few lists, and read
//! their lengths. The lengths reveal the commit order, in which the check replays all requests on
//! one dictionary (strict serializability; the list-append model of Kingsbury and Alvaro 2020,
//! "Elle").

use std::rc::Rc;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::index::sample;
use tokio::time::{Duration, sleep};

use super::rmw::to_outcome;
use super::{Workload, now_ms};
use crate::client::redis_pipeline;
use crate::history::check_availability;
use crate::operation::{Action, Operation, Outcome};

const FIRST_KEY: usize = 3_100;
const LISTS: usize = 5;
const PAUSE_MS: std::ops::Range<u64> = 1..120;
/// The lists soon outgrow a snapshot, so that commands also run at their primaries.
const ITEM_BYTES: usize = 100;

/// A transaction, or a plain command.
#[derive(Clone)]
pub(super) struct Request {
    operation: Operation,
    item: String,
    /// Each command's list, and whether it appends to that.
    commands: Vec<(usize, bool)>,
    /// The length of each list after its command, if the client has got a reply.
    lengths: Option<Vec<usize>>,
    is_rejected: bool,
}

impl Workload {
    pub(super) async fn use_ledger(
        self: Rc<Workload>,
        client: usize,
        mut random: StdRng,
    ) -> Vec<Request> {
        let mut requests = Vec::new();
        while now_ms() < self.until_ms {
            if let Some(node) = self.random_node(&mut random) {
                let count = random.random_range(1..=3);
                let lists = sample(&mut random, LISTS, count);
                let commands = lists
                    .iter()
                    .map(|list| (list, random.random_bool(0.6)))
                    .collect();
                let item = format!("{:_<ITEM_BYTES$}", format!("{client}-{}", requests.len()));
                requests.push(
                    self.send_request(node, commands, item, random.random_ratio(1, 4))
                        .await,
                );
            }

            sleep(Duration::from_millis(random.random_range(PAUSE_MS))).await;
        }
        requests
    }

    async fn send_request(
        &self,
        node: usize,
        commands: Vec<(usize, bool)>,
        item: String,
        is_script: bool,
    ) -> Request {
        const SCRIPT: &str = "local\tr={}for\ti=2,#ARGV,2\tdo\t\
            r[i/2]=ARGV[i]=='LLEN'and(redis.call('llen',ARGV[i+1]))or(redis.call('rpush',ARGV[i+1],ARGV[1]))end\treturn(r)";

        let texts = commands
            .iter()
            .map(|(list, appends)| match (FIRST_KEY + list, appends) {
                (key, true) if is_script => format!("RPUSH k{key}"),
                (key, true) => format!("RPUSH k{key} {item}"),
                (key, false) => format!("LLEN k{key}"),
            });
        let pipeline = match Vec::from_iter(texts) {
            texts if is_script => vec![format!("EVAL {SCRIPT} 0 {item} {}", texts.join(" "))],
            texts if texts.len() == 1 => texts,
            texts => [vec!["MULTI".into()], texts, vec!["EXEC".into()]].concat(),
        };

        let is_write = is_script || commands.iter().any(|(_, appends)| *appends);
        let action = if is_write {
            Action::Create(format!("{commands:?}"))
        } else {
            Action::Get
        };
        let mut operation = self.begin_unrecorded(FIRST_KEY + commands[0].0, node, action);

        let reply = redis_pipeline(self.address(node), &pipeline)
            .await
            .map(|mut all| all.pop().unwrap_or_default());
        let length = |text: &String| text.strip_prefix(':')?.parse().ok();
        let lengths = reply
            .as_ref()
            .ok()
            .and_then(|reply| reply.iter().map(length).collect());
        let (outcome, is_applied) = to_outcome(reply.map(|reply| reply.concat()));
        operation.end = Some((self.history.borrow_mut().next_time(now_ms()), outcome));

        Request {
            operation,
            item,
            commands,
            lengths,
            is_rejected: is_applied == Some(false),
        }
    }

    /// Replays the requests, and checks that they fail only when plain ones may. The replay may
    /// fail only if a fault can hide an append from a later one, or from the final read.
    pub(super) async fn check_ledger(&self, mut requests: Vec<Request>) {
        if requests.is_empty() {
            return;
        }

        let mut last = self.begin_unrecorded(FIRST_KEY, 0, Action::Get);
        let reads =
            Vec::from_iter((0..LISTS).map(|list| format!("LRANGE k{} 0 -1", FIRST_KEY + list)));
        let lists = redis_pipeline(self.address(0), &reads)
            .await
            .unwrap_or_default();
        last.end = Some((
            self.history.borrow_mut().next_time(now_ms()),
            Outcome::Missing,
        ));
        if lists.is_empty() || lists.iter().flatten().any(|item| item.starts_with('-')) {
            return self.fail(format!(
                "the ledger cannot be read at the end: {:.300}",
                format!("{lists:?}")
            ));
        }

        requests.sort_by_key(|request| request.operation.start);
        let schedule = self.injected.borrow();
        let appends = |list| {
            requests
                .iter()
                .filter(move |request| request.commands.contains(&(list, true)))
        };
        let appends = |list| appends(list).map(|request| &request.operation);
        let anomalies = |list| schedule.allowed_anomalies(FIRST_KEY + list);
        let anomalies = Vec::from_iter((0..LISTS).map(anomalies));

        for Request {
            operation,
            commands,
            ..
        } in &requests
        {
            self.record(
                "transaction",
                check_availability(operation, &anomalies[commands[0].0]),
            );
        }

        if replay(requests.clone(), &lists).is_ok() {
            return;
        }

        let hidden = |list: usize, later: &Operation| {
            appends(list)
                .find_map(|append| anomalies[list].lost_append(append.context(), later.context()))
        };
        let may_be_stale = |request: &Request| {
            // A script can fail like a write, but one that has written nothing is a read.
            let read = Operation {
                action: Action::Get,
                ..request.operation.clone()
            };
            request.commands.iter().all(|(_, appends)| !appends)
                && request
                    .commands
                    .iter()
                    .any(|(list, _)| hidden(*list, &read).is_some())
        };

        if let Err(violation) = replay(
            requests
                .iter()
                .filter(|request| !may_be_stale(request))
                .cloned()
                .collect(),
            &lists,
        ) {
            let lost = (0..LISTS).find_map(|list| {
                appends(list)
                    .chain([&last])
                    .find_map(|later| hidden(list, later))
            });
            self.record("transaction", lost.map(Some).ok_or(violation));
        }
    }
}

/// Runs the requests, which are sorted by their start, one after the other. Each must get its
/// reply, and the dictionary must end as `lists`.
fn replay(mut requests: Vec<Request>, lists: &[Vec<String>]) -> Result<(), String> {
    // A request without a reply has committed if any list has its item.
    for Request {
        operation,
        item,
        commands,
        lengths,
        is_rejected,
    } in &mut requests
    {
        if lengths.is_none() && lists.iter().any(|list| list.contains(item)) {
            commands.retain(|(_, appends)| *appends);
            *lengths = commands
                .iter()
                .map(|(list, _)| Some(lists[*list].iter().position(|own| own == item)? + 1))
                .collect();
            if lengths.is_none() || *is_rejected {
                return Err(format!("a wrong effect: {operation}"));
            }
            operation.end = None;
        }
    }
    requests.retain(|request| request.lengths.is_some());

    let mut dictionary = vec![Vec::new(); lists.len()];
    while let Some(oldest) = requests.first() {
        let first_end = requests
            .iter()
            .filter_map(|request| Some(request.operation.end.as_ref()?.0))
            .min();

        let is_unread = |list, length| {
            !requests
                .iter()
                .flat_map(Request::replies)
                .any(|reply| reply == (list, false, length))
        };
        let is_next = |request: &Request| {
            request.replies().all(|(list, appends, length)| {
                dictionary[list].len() + usize::from(appends) == length
                    && (!appends || is_unread(list, length - 1))
            })
        };

        let mut begun = requests
            .iter()
            .take_while(|request| first_end.is_none_or(|end| request.operation.start < end));
        let Some(next) = begun.position(is_next) else {
            let lengths = Vec::from_iter(dictionary.iter().map(Vec::len));
            let replies = Vec::from_iter(oldest.replies());
            return Err(format!(
                "no serial order after the lengths {lengths:?}; next is {replies:?} in {}",
                oldest.operation
            ));
        };

        let Request { commands, item, .. } = requests.remove(next);
        for (list, _) in commands.iter().filter(|(_, appends)| *appends) {
            dictionary[*list].push(item.clone());
        }
    }

    if dictionary == lists {
        Ok(())
    } else {
        Err("a final state that differs from the replay".into())
    }
}

impl Request {
    fn replies(&self) -> impl Iterator<Item = (usize, bool, usize)> {
        let lengths = self.lengths.iter().flatten();
        self.commands
            .iter()
            .zip(lengths)
            .map(|((list, appends), length)| (*list, *appends, *length))
    }
}
