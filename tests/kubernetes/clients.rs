//! Redis and HTTP clients that call a Service at a steady rate, and check every answer.
//!
//! Each client owns its keys and its counter, and has one request in flight, so it knows which answers are possible. Nothing is
//! retried. A write that failed widens the possible answers only if its error says that it may have been done.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;
use shoal_kit::http;
use shoal_kit::node::key_path;
use tokio::runtime::Runtime;

/// Above a node's `--request-timeout`, so that the node's own error arrives first.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Between two requests of a client: four clients send about 100 a second.
const PAUSE: Duration = Duration::from_millis(35);
/// Keys that each client overwrites in turn.
const KEYS: usize = 25;
/// A short-lived connection carries this many requests. New connections exercise the Service's endpoints, and old ones a pod's stop.
const SHORT_LIVED: usize = 5;

/// Why a request has no good answer.
#[derive(Debug)]
pub(crate) enum Error {
    /// The node closed an established connection. The request may have been done.
    Closed,
    /// No connection, or an error which says that nothing was done.
    Refused(String),
    /// A timeout, or an error which says that the request may have been done.
    InDoubt(String),
    /// An answer that no failure explains: a lost or stale value, or a wrong count.
    Wrong(String),
}

impl std::fmt::Display for Error {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Error::Closed => write!(formatter, "connection closed"),
            Error::Refused(why) => write!(formatter, "refused: {why}"),
            Error::InDoubt(why) => write!(formatter, "in doubt: {why}"),
            Error::Wrong(why) => write!(formatter, "wrong answer: {why}"),
        }
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        match error.kind() {
            BrokenPipe | ConnectionReset | UnexpectedEof => Error::Closed,
            _ => Error::InDoubt(error.to_string()),
        }
    }
}

/// A connection that speaks RESP2.
pub(crate) struct Redis(BufReader<TcpStream>);

impl Redis {
    pub(crate) fn connect(address: SocketAddr, password: &str) -> Result<Redis, Error> {
        let stream = TcpStream::connect_timeout(&address, TIMEOUT)
            .map_err(|error| Error::Refused(format!("connect: {error}")))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut redis = Redis(BufReader::new(stream));
        redis.call(&format!("AUTH {password}"))?;
        Ok(redis)
    }

    /// Sends the words of a command, and returns the elements of its reply, flattened. Nil is `None`.
    pub(crate) fn call(&mut self, command: &str) -> Result<Vec<Option<String>>, Error> {
        let words: Vec<_> = command.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        self.0.get_mut().write_all(format!("*{}\r\n{}", words.len(), words.concat()).as_bytes())?;
        self.reply()
    }

    fn reply(&mut self) -> Result<Vec<Option<String>>, Error> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        let (kind, rest) = line.strip_suffix("\r\n").ok_or(Error::Closed)?.split_at(1);
        match (kind, rest.parse::<usize>()) {
            ("+" | ":", _) => Ok(vec![Some(rest.into())]),
            ("$", Err(_)) => Ok(vec![None]),
            ("$", Ok(length)) => {
                let mut bytes = vec![0; length + 2];
                self.0.read_exact(&mut bytes)?;
                Ok(vec![Some(String::from_utf8_lossy(&bytes[..length]).into())])
            }
            ("*", Ok(length)) => {
                Ok((0..length).map(|_| self.reply()).collect::<Result<Vec<_>, _>>()?.concat())
            }
            // The table of errors in docs/redis.md.
            ("-", _) if rest.contains("may have been done") || rest.contains("no owner answered") => {
                Err(Error::InDoubt(rest.into()))
            }
            ("-", _) => Err(Error::Refused(rest.into())),
            _ => Err(Error::Wrong(line)),
        }
    }
}

/// What a client does. Values are numbers.
trait Connection {
    fn get(&mut self, key: &str) -> Result<Option<u64>, Error>;
    fn set(&mut self, key: &str, value: u64) -> Result<(), Error>;
    fn increment(&mut self, key: &str) -> Result<u64, Error>;
}

impl Connection for Redis {
    fn get(&mut self, key: &str) -> Result<Option<u64>, Error> {
        self.call(&format!("GET {key}"))?[0].as_deref().map(number).transpose()
    }

    fn set(&mut self, key: &str, value: u64) -> Result<(), Error> {
        match self.call(&format!("SET {key} {value}"))?.as_slice() {
            [Some(reply)] if reply == "OK" => Ok(()),
            reply => Err(Error::Wrong(format!("SET: {reply:?}"))),
        }
    }

    fn increment(&mut self, key: &str) -> Result<u64, Error> {
        number(self.call(&format!("INCR {key}"))?[0].as_deref().unwrap_or("nil"))
    }
}

struct Http {
    // Declared before the runtime that it is registered with, so that it is dropped first.
    connection: http::Connection,
    runtime: Runtime,
    authorization: String,
}

impl Http {
    fn connect(address: SocketAddr, password: &str) -> Result<Http, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let connection = within_timeout(&runtime, http::Connection::open(address))
            .map_err(|error| Error::Refused(format!("connect: {error}")))?;
        Ok(Http { connection, runtime, authorization: format!("Bearer {password}") })
    }

    fn call(&mut self, method: &str, key: &str, body: &str) -> Result<http::Answer, Error> {
        let content_type = if method == "PATCH" { "application/json" } else { "text/plain" };
        let headers = [("authorization", self.authorization.as_str()), ("content-type", content_type)];
        let path = key_path(key);
        let answer =
            within_timeout(&self.runtime, self.connection.request(method, &path, &headers, body.as_bytes()))?;
        match (answer.status, method) {
            (200 | 204, _) | (404, "GET") => Ok(answer),
            _ if answer.json()["error"] == "forward_failed" => Err(Error::InDoubt(answer.text())),
            (503, _) => Err(Error::Refused(answer.text())),
            (status, _) => Err(Error::Wrong(format!("{method}: {status} {}", answer.text()))),
        }
    }
}

impl Connection for Http {
    fn get(&mut self, key: &str) -> Result<Option<u64>, Error> {
        let answer = self.call("GET", key, "")?;
        (answer.status == 200).then(|| value_of(&answer)).transpose()
    }

    fn set(&mut self, key: &str, value: u64) -> Result<(), Error> {
        self.call("PUT", key, &value.to_string()).map(drop)
    }

    fn increment(&mut self, key: &str) -> Result<u64, Error> {
        value_of(&self.call("PATCH", key, r#"{"op":"increment"}"#)?)
    }
}

fn within_timeout<T>(runtime: &Runtime, future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, future).await? })
}

fn value_of(answer: &http::Answer) -> Result<u64, Error> {
    number(answer.json()["value"].to_string().trim_matches('"'))
}

fn number(text: &str) -> Result<u64, Error> {
    text.parse().map_err(|_| Error::Wrong(format!("not a number: {text}")))
}

/// Four running clients: Redis and HTTP, each with long-lived and with short-lived connections.
pub(crate) struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    http: SocketAddr,
    redis: SocketAddr,
    password: String,
    stop: AtomicBool,
    tally: Mutex<Tally>,
    /// Keys that were acknowledged once, with the value 1, and are never written again.
    kept: Mutex<Vec<String>>,
}

#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) requests: usize,
    pub(crate) errors: Vec<Error>,
}

impl Clients {
    pub(crate) fn start(http: SocketAddr, redis: SocketAddr, password: String) -> Clients {
        let (stop, tally, kept) = Default::default();
        let shared = Arc::new(Shared { http, redis, password, stop, tally, kept });
        let kinds = [(true, usize::MAX), (true, SHORT_LIVED), (false, usize::MAX), (false, SHORT_LIVED)];
        let spawn = |(id, (is_redis, requests_per_connection))| {
            let shared = shared.clone();
            thread::spawn(move || {
                Client { id, ..Client::default() }.run(&shared, is_redis, requests_per_connection);
            })
        };
        let threads = kinds.into_iter().enumerate().map(spawn).collect();
        Clients { shared, threads }
    }

    /// The number of requests since the last `take`.
    pub(crate) fn requests(&self) -> usize {
        self.shared.tally.lock().requests
    }

    /// What has happened since the last call.
    pub(crate) fn take(&self) -> Tally {
        assert!(!self.threads.iter().any(JoinHandle::is_finished), "a client has panicked");
        std::mem::take(&mut self.shared.tally.lock())
    }

    /// Reads every key that was written once. Returns how many there are, and those that are lost.
    pub(crate) fn audit(&self) -> (usize, Vec<String>) {
        let kept = self.shared.kept.lock().clone();
        let mut redis = Redis::connect(self.shared.redis, &self.shared.password).expect("a connection");
        let mut lost = Vec::new();
        for keys in kept.chunks(100) {
            let values = redis.call(&format!("MGET {}", keys.join(" "))).expect("values");
            assert_eq!(values.len(), keys.len());
            let missing = keys.iter().zip(values).filter(|(_, value)| value.as_deref() != Some("1"));
            lost.extend(missing.map(|(key, _)| key.clone()));
        }
        (kept.len(), lost)
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            // `take` reports a panic.
            let _ = thread.join();
        }
    }
}

/// What one client knows of its keys.
#[derive(Default)]
struct Client {
    id: usize,
    acknowledged: [Option<u64>; KEYS],
    /// Writes that may have been done, or may still be: key and value.
    writes_in_doubt: Vec<(usize, u64)>,
    count: u64,
    increments_in_doubt: u64,
}

impl Client {
    fn run(mut self, shared: &Shared, is_redis: bool, requests_per_connection: usize) {
        let connect = || -> Result<Box<dyn Connection>, Error> {
            Ok(if is_redis {
                Box::new(Redis::connect(shared.redis, &shared.password)?)
            } else {
                Box::new(Http::connect(shared.http, &shared.password)?)
            })
        };
        let mut open = None;
        for turn in (1..).take_while(|_| !shared.stop.load(Ordering::Relaxed)) {
            let result = open.take().map_or_else(connect, Ok).and_then(|mut connection| {
                self.request(&mut *connection, turn, shared)?;
                open = (turn % requests_per_connection != 0).then_some(connection);
                Ok(())
            });
            let mut tally = shared.tally.lock();
            tally.requests += 1;
            tally.errors.extend(result.err());
            drop(tally);
            thread::sleep(PAUSE);
        }
    }

    fn request(
        &mut self,
        connection: &mut dyn Connection,
        turn: usize,
        shared: &Shared,
    ) -> Result<(), Error> {
        let round = turn / 4;
        match turn % 4 {
            0 => self.write(connection, round % KEYS, round as u64),
            // 7 and `KEYS` are coprime, so reads find values of all ages.
            1 => self.read(connection, round * 7 % KEYS),
            2 => self.increment(connection),
            _ => {
                let key = format!("kept-{}-{round}", self.id);
                connection.set(&key, 1).map(|()| shared.kept.lock().push(key))
            }
        }
    }

    fn write(&mut self, connection: &mut dyn Connection, key: usize, value: u64) -> Result<(), Error> {
        let result = connection.set(&format!("key-{}-{key}", self.id), value);
        match result {
            Ok(()) => self.acknowledged[key] = Some(value),
            Err(Error::Closed | Error::InDoubt(_)) => self.writes_in_doubt.push((key, value)),
            Err(Error::Refused(_) | Error::Wrong(_)) => {}
        }
        result
    }

    fn read(&self, connection: &mut dyn Connection, key: usize) -> Result<(), Error> {
        let name = format!("key-{}-{key}", self.id);
        let (found, expected) = (connection.get(&name)?, self.acknowledged[key]);
        if found == expected || found.is_some_and(|value| self.writes_in_doubt.contains(&(key, value))) {
            return Ok(());
        }
        Err(Error::Wrong(format!("{name} is {found:?}, but {expected:?} was acknowledged")))
    }

    fn increment(&mut self, connection: &mut dyn Connection) -> Result<(), Error> {
        let name = format!("counter-{}", self.id);
        let count = connection.increment(&name).inspect_err(|error| {
            self.increments_in_doubt += u64::from(matches!(error, Error::Closed | Error::InDoubt(_)));
        })?;
        let before = std::mem::replace(&mut self.count, count);
        // An increment in doubt may count once, so the next answer settles it.
        let in_doubt = std::mem::take(&mut self.increments_in_doubt);
        if (before + 1..=before + 1 + in_doubt).contains(&count) {
            return Ok(());
        }
        Err(Error::Wrong(format!(
            "{name} went from {before} to {count}, with {in_doubt} increments in doubt"
        )))
    }
}
