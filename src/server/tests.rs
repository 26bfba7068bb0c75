//! Tests of a running node that hold one of its resources, which no client can do for a chosen
//! time.

use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

use super::example::start_alone;
use crate::commands::{Call, Invocation, Program, Reply, Rights};
use crate::node::{Node, NodeError, Outcome, Share};
use crate::replication_driver::LockedShard;
use crate::runtime::{AccountRules, MemoryBudget, Threads};
use crate::telemetry::Limit;
use crate::types::{Key, Slot};

const AMPLE: Duration = Duration::from_secs(10);

fn key() -> Key {
    Key::parse("key").unwrap()
}

/// Runs `call`, as an expensive program of a tenant if it has a `turn`.
async fn run(node: &Node, call: Call, turn: Option<u64>) -> Result<Reply, NodeError> {
    let mut program = Program::new(call, node.clock.wall()).unwrap();
    program.turn = turn;
    // A share of its own, so that only the primary makes programs wait for each other.
    let rules = AccountRules {
        bytes_max: usize::MAX,
        bytes_min: 0,
        overdraft: None,
        limit: Limit::BodyMemory,
    };
    let memory = MemoryBudget::new(1 << 20, node.metrics.clone()).account(rules);
    let share = Share::new("", memory);
    let done = node
        .perform(&share, &program.into(), Duration::ZERO, &|_| true)
        .await?;
    let Outcome::Ran { mut replies, .. } = done.outcome else {
        panic!("a program should have replies")
    };
    Ok(replies.remove(0))
}

#[tokio::test(flavor = "multi_thread")]
async fn script_holds_no_slot_while_it_waits_for_its_thread() {
    let server = start_alone(Threads::start(Handle::current()).unwrap()).await;
    let node = server.node();
    let (unblock, blocked) = mpsc::channel::<()>();
    let mut blocking = pin!(
        node.scripts
            .engine()
            .run("", Instant::now() + AMPLE, move || blocked.recv())
    );
    assert!((&mut blocking).now_or_never().is_none());

    let source = "return redis.call('incr', 'key')".into();
    let rights = Rights {
        may_read: true,
        may_write: true,
        ..Rights::default()
    };
    let script = Call::script(
        key(),
        Arc::new(Invocation {
            source,
            rights,
            ..Invocation::default()
        }),
    );

    let mut waiting = pin!(run(node, script, Some(1)));
    assert!((&mut waiting).now_or_never().is_none());
    assert_eq!(
        run(node, Call::new("incr", key(), []), Some(1))
            .await
            .unwrap(),
        Reply::Integer(1)
    );

    drop(unblock);
    assert_eq!(waiting.await.unwrap(), Reply::Encoded(":2\r\n".into()));
}

#[allow(
    clippy::redundant_closure_for_method_calls,
    reason = "a method path fixes the lifetime of the shard"
)]
#[tokio::test(flavor = "multi_thread")]
async fn tenant_whose_program_has_kept_others_waiting_lets_them_go_first() {
    let server = start_alone(Threads::default()).await;
    let node = server.node();

    // This set is too small for an index, so each lookup passes over all of its members.
    let set = Key::parse("{key}set").unwrap();
    let members = (0..128).map(|number| format!("{number:0200}").into());
    run(node, Call::new("sadd", set.clone(), members), Some(1))
        .await
        .unwrap();
    let long = run(
        node,
        Call::new("srem", set, vec![Bytes::new(); 500_000]),
        Some(1),
    );

    let append = |turn| run(node, Call::new("append", key(), ["x".into()]), turn);
    let until = async |condition: fn(&LockedShard<'_>, Slot) -> bool| {
        while !condition(&node.replicas.lock(key().slot(), 0), key().slot()) {
            tokio::task::yield_now().await;
        }
    };

    let expensive = until(|shard, slot| shard.is_held(slot)).then(|()| append(Some(1)));
    let cheap = until(|shard, slot| shard.has_waiters(slot)).then(|()| append(None));
    let (_, expensive, cheap) = timeout(AMPLE, async { tokio::join!(long, expensive, cheap) })
        .await
        .unwrap();

    assert_eq!(cheap.unwrap(), Reply::Integer(1));
    assert!(
        matches!(
            expensive,
            Ok(Reply::Integer(2)) | Err(NodeError::Overloaded(_))
        ),
        "{expensive:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn write_that_has_timed_out_behind_a_program_never_runs() {
    let server = start_alone(Threads::default()).await;
    let node = server.node();
    let argument = Bytes::from(vec![0; 100]);
    let append = |argument| run(node, Call::new("append", key(), [argument]), None);
    append("x".into()).await.unwrap();
    node.replicas.lock(key().slot(), 0).hold(key().slot());
    assert!(append(argument.clone()).await.is_err());
    node.replicas.lock(key().slot(), 0).release(key().slot());
    assert!(argument.is_unique());
    assert_eq!(append("x".into()).await.unwrap(), Reply::Integer(2));
}
