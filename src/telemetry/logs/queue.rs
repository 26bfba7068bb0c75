//! The bounded log queue and its writer thread.
//!
//! Callers copy a line into the queue and return immediately. If the queue is full or a write
//! fails, the line is dropped. The number of dropped lines is logged once writing succeeds again.
//! Invariant: only the writer thread blocks on I/O.
//!
//! The `tracing-appender` crate is not used, for three reasons:
//!
//! - It limits the number of queued lines, but not their size.
//! - It does not count failed writes.
//! - It panics if it cannot spawn its thread or if stdout is broken.

use std::borrow::Cow;
use std::io::{self, ErrorKind, Write};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::Counter;

/// The maximum number of queued lines and bytes for each [`LogClass`]. The writer thread holds one
/// more batch while it writes, so memory use can reach twice these limits.
const LINES_MAX: usize = 16384;
const BYTES_MAX: usize = 2 << 20;
/// Maximum size of a single write. Each write contains only whole lines. Pipe writes up to this
/// size are atomic (`PIPE_BUF` on Linux), so lines from processes that share a pipe do not
/// interleave.
const WRITE_BYTES: usize = 4096;
/// The buffer capacity that the queue keeps when it is empty, in bytes.
const IDLE_BYTES: usize = 64 << 10;
/// How often the writer thread retries after a failed write, if no new lines arrive.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying a write that failed with `WouldBlock`. That error can occur if another
/// process has put stderr in non-blocking mode.
const WOULD_BLOCK_DELAY: Duration = Duration::from_millis(10);
/// How long the writer thread sleeps after writing access log lines, so that the next batch is
/// larger. Batching halves the cost per line. Even at a million requests per second, only 2,000
/// lines arrive during the sleep, far fewer than `LINES_MAX`.
const BATCH_DELAY: Duration = Duration::from_millis(2);
const QUEUE_FULL: &str = "log queue full: lines were logged faster than they could be written";

/// The category of a log line. Each category has its own quota in the queue, so a flood of access
/// log lines cannot displace other messages.
#[derive(Clone, Copy, Debug)]
pub(super) enum LogClass {
    /// All messages other than access log lines.
    Node,
    /// Access log lines, one per request.
    Access,
}

/// The queue of pending lines, shared by all callers and the writer thread.
pub(super) struct Queue {
    state: Mutex<QueueState>,
    arrived: Condvar,
    written: Condvar,
    dropped: Counter,
}

#[derive(Default)]
struct QueueState {
    batch: Batch,
    is_writing: bool,
    lost: Lost,
}

/// The number of dropped lines that have not been reported yet, and the reason for the latest drop.
#[derive(Default)]
struct Lost {
    lines: u64,
    reason: Cow<'static, str>,
}

/// A batch of lines stored in one contiguous buffer.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    ends: Vec<usize>,
    /// The line and byte counts for each [`LogClass`].
    usage: [(usize, usize); 2],
}

impl Queue {
    /// Starts the thread that drains the queue to `out`. `format_drop_notice` builds the warning
    /// that is logged after lines have been dropped.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(super) fn start(
        out: impl Write + Send + 'static,
        dropped: Counter,
        format_drop_notice: impl Fn(u64, &str) -> String + Send + 'static,
    ) -> io::Result<Arc<Queue>> {
        let queue = Arc::new(Queue {
            state: Mutex::default(),
            arrived: Condvar::new(),
            written: Condvar::new(),
            dropped,
        });
        let writer = Writer {
            queue: queue.clone(),
            out,
            format_drop_notice,
            is_mid_line: false,
        };
        thread::Builder::new()
            .name("log".into())
            .spawn(move || writer.run())?;
        Ok(queue)
    }

    /// Enqueues a complete line, or counts it as dropped if the queue is full.
    pub(super) fn push(&self, class: LogClass, line: &[u8]) {
        let mut state = self.state.lock();
        let fits = state.batch.push(class, line);
        if !fits {
            state.lost.add(1, QUEUE_FULL.into());
            self.dropped.inc();
        }
        // Unlock before notifying, so that the writer does not wake up only to block on the lock.
        drop(state);
        self.arrived.notify_one();
    }

    /// Waits up to `timeout` for all queued lines to be written.
    pub(super) fn flush(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let mut state = self.state.lock();
        while state.is_writing || !state.batch.ends.is_empty() {
            if self.written.wait_until(&mut state, deadline).timed_out() {
                return;
            }
        }
    }

    /// Waits for queued lines and returns them as a batch. Reuses the buffer of the previous batch,
    /// `done`.
    ///
    /// If a warning about dropped lines is pending, this waits at most `RETRY_INTERVAL` and may
    /// return an empty batch. The writer can then retry the warning even if no new lines arrive.
    fn take(&self, mut done: Batch) -> Batch {
        done.clear();
        let mut state = self.state.lock();
        state.is_writing = false;
        self.written.notify_all();
        while state.batch.ends.is_empty() {
            if state.lost.lines == 0 {
                self.arrived.wait(&mut state);
            } else if self
                .arrived
                .wait_for(&mut state, RETRY_INTERVAL)
                .timed_out()
            {
                break;
            }
        }
        state.is_writing = true;
        std::mem::replace(&mut state.batch, done)
    }

    fn record_lost(&self, lines: usize, error: &io::Error) {
        self.dropped.inc_by(lines as u64);
        self.state
            .lock()
            .lost
            .add(lines as u64, error.to_string().into());
    }
}

impl Lost {
    fn add(&mut self, lines: u64, reason: Cow<'static, str>) {
        self.lines += lines;
        self.reason = reason;
    }
}

impl Batch {
    fn push(&mut self, class: LogClass, line: &[u8]) -> bool {
        let (lines, bytes) = &mut self.usage[class as usize];
        let fits = *lines < LINES_MAX && *bytes + line.len() <= BYTES_MAX;
        if fits {
            *lines += 1;
            *bytes += line.len();
            self.bytes.extend_from_slice(line);
            self.ends.push(self.bytes.len());
        }
        fits
    }

    fn contains(&self, class: LogClass) -> bool {
        self.usage[class as usize].0 > 0
    }

    fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(IDLE_BYTES);
        self.ends.clear();
        self.usage = Default::default();
    }

    /// Splits the batch into chunks of whole lines, one per write call.
    fn chunks(&self) -> impl Iterator<Item = &[u8]> {
        let (mut rest, mut from) = (&self.ends[..], 0);
        std::iter::from_fn(move || {
            rest.first()?;
            // An oversized line is written as a separate chunk.
            let lines = rest.partition_point(|end| end - from <= WRITE_BYTES).max(1);
            let chunk = &self.bytes[from..rest[lines - 1]];
            (rest, from) = (&rest[lines..], rest[lines - 1]);
            Some(chunk)
        })
    }
}

/// The state of the writer thread.
struct Writer<W, T> {
    queue: Arc<Queue>,
    out: W,
    format_drop_notice: T,
    /// Whether the last line was only partially written, as happens on a full disk.
    is_mid_line: bool,
}

impl<W: Write, T: Fn(u64, &str) -> String> Writer<W, T> {
    fn run(mut self) {
        let mut batch = Batch::default();
        loop {
            batch = self.queue.take(batch);
            let mut is_ok = true;
            for chunk in batch.chunks() {
                is_ok = self
                    .write(chunk)
                    .map_err(|(lost, error)| self.queue.record_lost(lost, &error))
                    .is_ok();
            }
            if is_ok {
                self.report_lost();
            }
            if batch.contains(LogClass::Access) {
                thread::sleep(BATCH_DELAY);
            }
        }
    }

    fn report_lost(&mut self) {
        let lost = std::mem::take(&mut self.queue.state.lock().lost);
        if lost.lines > 0
            && self
                .write((self.format_drop_notice)(lost.lines, &lost.reason).as_bytes())
                .is_err()
        {
            // The warning could not be written. Restore the count of dropped lines, so that they
            // are reported later.
            let mut state = self.queue.state.lock();
            state.lost.add(lost.lines, lost.reason);
        }
    }

    /// Writes complete lines. On failure, returns the number of lines lost and the error.
    fn write(&mut self, lines: &[u8]) -> Result<(), (usize, io::Error)> {
        let written = if self.is_mid_line {
            self.write_bytes(b"\n").1
        } else {
            Ok(())
        };
        let (count, written) = match written {
            Ok(()) => {
                self.is_mid_line = false;
                self.write_bytes(lines)
            }
            failed => (0, failed),
        };
        if count > 0 {
            self.is_mid_line = lines[count - 1] != b'\n';
        }
        let is_newline = |byte: &&u8| **byte == b'\n';
        written.map_err(|error| (lines[count..].iter().filter(is_newline).count(), error))
    }

    /// Tries to write all of `bytes`. Returns the number of bytes written, along with the error if
    /// a write failed.
    fn write_bytes(&mut self, bytes: &[u8]) -> (usize, io::Result<()>) {
        let mut count = 0;
        while count < bytes.len() {
            match self.out.write(&bytes[count..]) {
                Ok(0) => return (count, Err(ErrorKind::WriteZero.into())),
                Ok(more) => count += more,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    thread::sleep(WOULD_BLOCK_DELAY);
                }
                Err(error) => return (count, Err(error)),
            }
        }
        (count, Ok(()))
    }
}

#[cfg(test)]
mod tests;
