use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, channel};

use proptest::prelude::*;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(10);

/// A mock writer that returns the given results, one per call. After those results are used up, all
/// writes succeed.
#[derive(Clone, Default)]
struct Scripted {
    calls: Arc<Mutex<VecDeque<io::Result<usize>>>>,
    written: Arc<Mutex<Vec<u8>>>,
}

impl Write for Scripted {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.calls.lock().pop_front().unwrap_or(Ok(bytes.len()))?;
        self.written.lock().extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Scripted {
    fn new(calls: impl IntoIterator<Item = io::Result<usize>>) -> Scripted {
        Scripted {
            calls: Arc::new(Mutex::new(calls.into_iter().collect())),
            ..Scripted::default()
        }
    }

    fn text(&self) -> String {
        String::from_utf8(self.written.lock().clone()).unwrap()
    }
}

/// A writer that blocks until the test releases it.
struct Stalled(Receiver<()>, Scripted);

impl Write for Stalled {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Block until the test drops the sender.
        let _ = self.0.recv();
        self.1.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn start(out: impl Write + Send + 'static) -> (Arc<Queue>, Counter) {
    let dropped = Counter::new("dropped", "dropped").unwrap();
    let format_drop_notice = |lines: u64, reason: &str| format!("{lines} lost: {reason}\n");
    (
        Queue::start(out, dropped.clone(), format_drop_notice).unwrap(),
        dropped,
    )
}

fn system_error(number: i32) -> io::Error {
    io::Error::from_raw_os_error(number)
}

#[test]
fn lines_are_written_in_order() {
    let file = Scripted::default();
    let (queue, dropped) = start(file.clone());
    let lines: Vec<String> = (0..5000).map(|number| format!("line {number}\n")).collect();
    for line in &lines {
        queue.push(LogClass::Node, line.as_bytes());
    }
    queue.flush(TIMEOUT);
    assert_eq!((file.text(), dropped.get()), (lines.concat(), 0));
}

#[test]
fn failed_lines_are_counted_and_reported_after_recovery() {
    // Simulate four write failures: ENOSPC, EIO, EPIPE, and a zero-length write.
    let broken = [28, 5, 32]
        .map(|number| Err(system_error(number)))
        .into_iter()
        .chain([Ok(0)]);
    let file = Scripted::new(broken);
    let (queue, dropped) = start(file.clone());
    for number in 0..4 {
        queue.push(LogClass::Node, format!("lost {number}\n").as_bytes());
        queue.flush(TIMEOUT);
    }
    assert_eq!((file.text(), dropped.get()), (String::new(), 4));
    queue.push(LogClass::Node, b"written\n");
    queue.flush(TIMEOUT);
    let reason = io::Error::from(ErrorKind::WriteZero);
    assert_eq!(file.text(), format!("written\n4 lost: {reason}\n"));
    queue.push(LogClass::Node, b"and on\n");
    queue.flush(TIMEOUT);
    assert!(file.text().ends_with("\nand on\n"), "{}", file.text());
    assert_eq!(dropped.get(), 4);
}

#[test]
fn lost_lines_are_reported_without_further_logging() {
    let file = Scripted::new([Err(system_error(28)), Err(system_error(28))]);
    let (queue, _) = start(file.clone());
    queue.push(LogClass::Node, b"lost\n");
    let deadline = Instant::now() + TIMEOUT;
    while file.text().is_empty() && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(file.text(), format!("1 lost: {}\n", system_error(28)));
}

#[test]
fn partial_line_is_terminated_before_next_line() {
    let file = Scripted::new([Ok(3), Err(system_error(28))]);
    let (queue, dropped) = start(file.clone());
    queue.push(LogClass::Node, b"half a line\n");
    queue.flush(TIMEOUT);
    queue.push(LogClass::Node, b"whole\n");
    queue.flush(TIMEOUT);
    assert_eq!(
        file.text(),
        format!("hal\nwhole\n1 lost: {}\n", system_error(28))
    );
    assert_eq!(dropped.get(), 1);
}

#[test]
fn interrupted_and_would_block_writes_are_retried() {
    let calls = [
        Err(ErrorKind::Interrupted.into()),
        Ok(2),
        Err(ErrorKind::WouldBlock.into()),
    ];
    let file = Scripted::new(calls);
    let (queue, dropped) = start(file.clone());
    queue.push(LogClass::Node, b"line\n");
    queue.flush(TIMEOUT);
    assert_eq!((&*file.text(), dropped.get()), ("line\n", 0));
}

#[test]
fn stalled_output_blocks_no_caller_and_quotas_are_separate() {
    let (release, blocked) = channel::<()>();
    let file = Scripted::default();
    let (queue, dropped) = start(Stalled(blocked, file.clone()));

    // The writer thread dequeues this line and blocks.
    queue.push(LogClass::Node, b"first\n");
    while !queue.state.lock().is_writing {
        thread::yield_now();
    }

    for _ in 0..2 * LINES_MAX {
        queue.push(LogClass::Access, b"a request\n");
    }
    assert_eq!(dropped.get(), LINES_MAX as u64);

    let long = [&[b'.'; BYTES_MAX / 2][..], b"\n"].concat();
    for _ in 0..3 {
        queue.push(LogClass::Node, &long);
    }
    assert_eq!(dropped.get(), LINES_MAX as u64 + 2);
    queue.push(LogClass::Node, b"a warning\n");
    assert_eq!(dropped.get(), LINES_MAX as u64 + 2);

    queue.flush(Duration::from_millis(50));
    drop(release);
    queue.flush(TIMEOUT);
    let text = file.text();
    assert_eq!(text.matches("a request\n").count(), LINES_MAX);
    assert!(text.starts_with(&format!("first\n{} lost: {QUEUE_FULL}\n", LINES_MAX + 2)));
    assert!(text.ends_with("a warning\n"));
}

#[test]
#[ignore = "bounds real time; run make test SUITE=timing"]
fn flush_of_a_stalled_output_ends_at_its_timeout() {
    let (_release, blocked) = channel::<()>();
    let (queue, _) = start(Stalled(blocked, Scripted::default()));
    queue.push(LogClass::Node, b"line\n");

    let started = Instant::now();
    queue.flush(Duration::from_millis(50));
    assert!(started.elapsed() < TIMEOUT / 2);
}

proptest! {
    #[test]
    fn chunks_are_whole_lines_within_write_limit(lengths in prop::collection::vec(1..9000_usize, 0..40)) {
        let mut batch = Batch::default();
        for length in lengths {
            let mut line = vec![b'.'; length];
            line[length - 1] = b'\n';
            prop_assert!(batch.push(LogClass::Node, &line));
        }
        let chunks: Vec<&[u8]> = batch.chunks().collect();
        prop_assert_eq!(chunks.concat(), batch.bytes.clone());
        for chunk in chunks {
            prop_assert_eq!(chunk.last(), Some(&b'\n'));
            let lines = chunk.iter().filter(|byte| **byte == b'\n').count();
            prop_assert!(chunk.len() <= WRITE_BYTES || lines == 1, "{} bytes in {} lines", chunk.len(), lines);
        }
    }
}
