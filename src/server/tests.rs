//! Tests of a running node that hold one of its resources, which no client can do for a chosen time.

use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::example::start_alone;
use crate::commands::{Call, Invocation, Program, Reply, Rights};
use crate::node::{Node, NodeError, Operation, Outcome};
use crate::runtime::{MemoryPermit, Threads};
use crate::types::Key;

const AMPLE: Duration = Duration::from_secs(10);

fn key() -> Key {
    Key::parse("key").unwrap()
}

/// Runs `call` as an expensive program.
async fn run(node: &Node, call: Call, timeout: Duration) -> Result<Reply, NodeError> {
    let mut program = Program::new(call, node.clock.wall()).unwrap();
    program.turn = Some(1);
    perform(node, program, timeout).await
}

/// Makes a group that writes a large value wait, with its slot, until the result is dropped.
async fn take_commit_memory(node: &Node) -> Vec<MemoryPermit> {
    let account = &node.local.commit_memory;
    let overdraft = account.reserve(usize::MAX).await.unwrap();
    std::iter::from_fn(|| account.try_reserve(32 << 10)).chain([overdraft]).collect()
}

async fn perform(node: &Node, program: Program, timeout: Duration) -> Result<Reply, NodeError> {
    let (done, _) = node.perform_with_deadline(&Operation::from(program), Instant::now() + timeout).await?;
    let Outcome::Ran { mut replies, .. } = done.outcome else { panic!("a program should have replies") };
    Ok(replies.remove(0))
}

#[tokio::test(flavor = "multi_thread")]
async fn script_holds_no_slot_while_it_waits_for_its_thread() {
    let server = start_alone(Threads::start(Handle::current()).unwrap()).await;
    let node = server.node();
    let (unblock, blocked) = mpsc::channel::<()>();
    let mut blocking = pin!(node.scripts.run("", Instant::now() + AMPLE, |_| move || blocked.recv()));
    assert!((&mut blocking).now_or_never().is_none());

    let source = "return redis.call('incr', 'key')".into();
    let rights = Rights { may_read: true, may_write: true, ..Rights::default() };
    let script = Call::script(key(), Arc::new(Invocation { source, rights, ..Invocation::default() }));
    let mut waiting = pin!(run(node, script, AMPLE));
    assert!((&mut waiting).now_or_never().is_none());
    assert_eq!(run(node, Call::new("incr", key(), []), AMPLE / 2).await.unwrap(), Reply::Integer(1));
    drop(unblock);
    assert_eq!(waiting.await.unwrap(), Reply::Encoded(":2\r\n".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_whose_program_has_kept_others_waiting_lets_them_go_first() {
    let server = start_alone(Threads::default()).await;
    let node = server.node();
    // Each lookup in this set passes over all of its members.
    let set = Key::parse("{key}set").unwrap();
    let members = (0..128).map(|number| format!("{number:02100}").into());
    run(node, Call::new("sadd", set.clone(), members), AMPLE).await.unwrap();
    let memory = take_commit_memory(node).await;
    let mut holding = pin!(run(node, Call::new("setrange", key(), ["100000".into(), "x".into()]), AMPLE));
    assert!((&mut holding).now_or_never().is_none());

    let append = || Call::new("append", key(), ["x".into()]);
    let mut long = pin!(run(node, Call::new("srem", set, vec![Bytes::new(); 500_000]), AMPLE));
    let mut expensive = pin!(run(node, append(), AMPLE));
    let mut cheap = pin!(perform(node, Program::new(append(), node.clock.wall()).unwrap(), AMPLE));
    for queued in [&mut long, &mut expensive] {
        assert!(queued.now_or_never().is_none());
    }
    assert!((&mut cheap).now_or_never().is_none());
    drop(memory);
    assert_eq!([cheap.await.unwrap(), expensive.await.unwrap()], [100_002, 100_003].map(Reply::Integer));
}

#[tokio::test(flavor = "multi_thread")]
async fn operation_leaves_the_queue_of_a_busy_slot_with_its_caller() {
    let server = start_alone(Threads::default()).await;
    let node = server.node();
    let _memory = take_commit_memory(node).await;
    let mut holding = pin!(run(node, Call::new("setrange", key(), ["100000".into(), "x".into()]), AMPLE));
    assert!((&mut holding).now_or_never().is_none());

    let argument = Bytes::from(vec![0; 100]);
    let append = |timeout| run(node, Call::new("append", key(), [argument.clone()]), timeout);
    let timed_out = append(Duration::from_millis(50)).await;
    assert!(matches!(timed_out, Err(NodeError::Undecided(_))) && argument.is_unique(), "{timed_out:?}");
    assert!(append(AMPLE).now_or_never().is_none() && argument.is_unique());
}
