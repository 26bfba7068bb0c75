//! Redis and HTTP clients that send requests to a Kubernetes Service at a steady rate and validate
//! every response.
//!
//! Each client uses its own keys and counter and sends one request at a time, so it can compute the
//! expected response. Requests are never retried. If a write is rejected, reads must not return its
//! value. If a write's outcome is unknown, as after a timeout, reads may return the old or the new
//! value.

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

/// The client timeout. It is longer than a node's `--request-timeout`, so that the node's own error
/// arrives first.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The delay between a client's requests. Four clients send about 100 requests per second in total.
const PAUSE: Duration = Duration::from_millis(35);
/// Number of keys that each client overwrites in rotation.
const KEYS: usize = 25;
/// The number of requests that a client sends on a short-lived connection before it reconnects.
/// Short-lived connections test the Service's routing, while long-lived connections test pod
/// shutdown.
const SHORT_LIVED: usize = 5;

/// The reason a request failed.
#[derive(Debug)]
pub(crate) enum Error {
    /// The node closed an established connection. The request may have been applied.
    Closed,
    /// The connection attempt failed, or the error response indicates that the request was not
    /// applied.
    Refused(String),
    /// The request timed out, or the error response indicates that the request may have been
    /// applied.
    Ambiguous(String),
    /// The response was wrong: for example, a missing value, a stale value or an incorrect counter.
    Incorrect(String),
}

impl std::fmt::Display for Error {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Error::Closed => write!(formatter, "connection closed"),
            Error::Refused(reason) => write!(formatter, "refused: {reason}"),
            Error::Ambiguous(reason) => write!(formatter, "ambiguous: {reason}"),
            Error::Incorrect(reason) => write!(formatter, "incorrect response: {reason}"),
        }
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        match error.kind() {
            BrokenPipe | ConnectionReset | UnexpectedEof => Error::Closed,
            _ => Error::Ambiguous(error.to_string()),
        }
    }
}

/// A RESP2 connection.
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

    /// Sends a command such as `GET key`, and returns the reply as a list of strings. Nested arrays
    /// are flattened, and nil becomes `None`.
    pub(crate) fn call(&mut self, command: &str) -> Result<Vec<Option<String>>, Error> {
        let words: Vec<_> = command
            .split(' ')
            .map(|word| format!("${}\r\n{word}\r\n", word.len()))
            .collect();
        self.0
            .get_mut()
            .write_all(format!("*{}\r\n{}", words.len(), words.concat()).as_bytes())?;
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
            ("*", Ok(length)) => Ok((0..length)
                .map(|_| self.reply())
                .collect::<Result<Vec<_>, _>>()?
                .concat()),
            // The error replies are listed in docs/compatibility.md.
            ("-", _) if rest.contains("may have been applied") => {
                Err(Error::Ambiguous(rest.into()))
            }
            ("-", _) => Err(Error::Refused(rest.into())),
            _ => Err(Error::Incorrect(line)),
        }
    }
}

/// The operations that a client uses, over either protocol. All values are integers.
trait Connection {
    fn get(&mut self, key: &str) -> Result<Option<u64>, Error>;
    fn set(&mut self, key: &str, value: u64) -> Result<(), Error>;
    fn increment(&mut self, key: &str) -> Result<u64, Error>;
}

impl Connection for Redis {
    fn get(&mut self, key: &str) -> Result<Option<u64>, Error> {
        self.call(&format!("GET {key}"))?[0]
            .as_deref()
            .map(number)
            .transpose()
    }

    fn set(&mut self, key: &str, value: u64) -> Result<(), Error> {
        match self.call(&format!("SET {key} {value}"))?.as_slice() {
            [Some(reply)] if reply == "OK" => Ok(()),
            reply => Err(Error::Incorrect(format!("SET: {reply:?}"))),
        }
    }

    fn increment(&mut self, key: &str) -> Result<u64, Error> {
        number(
            self.call(&format!("INCR {key}"))?[0]
                .as_deref()
                .unwrap_or("nil"),
        )
    }
}

struct Http {
    // This field is declared before `runtime` so that it is dropped first.
    connection: http::Connection,
    runtime: Runtime,
    authorization: String,
}

impl Http {
    fn connect(address: SocketAddr, password: &str) -> Result<Http, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("runtime should start");
        let connection = within_timeout(&runtime, http::Connection::open(address))
            .map_err(|error| Error::Refused(format!("connect: {error}")))?;
        Ok(Http {
            connection,
            runtime,
            authorization: format!("Bearer {password}"),
        })
    }

    fn call(&mut self, method: &str, key: &str, body: &str) -> Result<http::Response, Error> {
        let content_type = if method == "PATCH" {
            "application/json"
        } else {
            "text/plain"
        };
        let headers = [
            ("authorization", self.authorization.as_str()),
            ("content-type", content_type),
            ("accept", "application/json"),
        ];
        let path = key_path(key);

        let response = within_timeout(
            &self.runtime,
            self.connection
                .request(method, &path, &headers, body.as_bytes()),
        )?;

        match (response.status, method) {
            (200 | 204, _) | (404, "GET") => Ok(response),
            _ if response.json()["error"] == "forward_failed" => {
                Err(Error::Ambiguous(response.text()))
            }
            (503, _) => Err(Error::Refused(response.text())),
            (status, _) => Err(Error::Incorrect(format!(
                "{method}: {status} {}",
                response.text()
            ))),
        }
    }
}

impl Connection for Http {
    fn get(&mut self, key: &str) -> Result<Option<u64>, Error> {
        let response = self.call("GET", key, "")?;
        (response.status == 200)
            .then(|| value_of(&response))
            .transpose()
    }

    fn set(&mut self, key: &str, value: u64) -> Result<(), Error> {
        self.call("PUT", key, &value.to_string()).map(drop)
    }

    fn increment(&mut self, key: &str) -> Result<u64, Error> {
        value_of(&self.call("PATCH", key, r#"{"op":"increment"}"#)?)
    }
}

fn within_timeout<T>(
    runtime: &Runtime,
    future: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, future).await? })
}

fn value_of(response: &http::Response) -> Result<u64, Error> {
    number(response.json()["value"].to_string().trim_matches('"'))
}

fn number(text: &str) -> Result<u64, Error> {
    text.parse()
        .map_err(|_| Error::Incorrect(format!("not a number: {text}")))
}

/// A handle to four running clients, one for each combination of protocol (Redis or HTTP) and
/// connection lifetime (long or short).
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
    /// The keys that were written once, with the value 1, and are never overwritten. `audit` reads
    /// them to detect data loss.
    write_once_keys: Mutex<Vec<String>>,
}

#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) requests: usize,
    pub(crate) errors: Vec<Error>,
}

impl Clients {
    pub(crate) fn start(http: SocketAddr, redis: SocketAddr, password: String) -> Clients {
        let (stop, tally, write_once_keys) = Default::default();
        let shared = Arc::new(Shared {
            http,
            redis,
            password,
            stop,
            tally,
            write_once_keys,
        });

        let kinds = [
            (true, usize::MAX),
            (true, SHORT_LIVED),
            (false, usize::MAX),
            (false, SHORT_LIVED),
        ];
        let spawn = |(id, (is_redis, requests_per_connection))| {
            let shared = shared.clone();
            thread::spawn(move || {
                Client {
                    id,
                    ..Client::default()
                }
                .run(&shared, is_redis, requests_per_connection);
            })
        };
        let threads = kinds.into_iter().enumerate().map(spawn).collect();
        Clients { shared, threads }
    }

    /// Returns the number of requests sent since the last call to `take`.
    pub(crate) fn requests(&self) -> usize {
        self.shared.tally.lock().requests
    }

    /// Returns the request count and the errors since the last call, and resets them.
    pub(crate) fn take(&self) -> Tally {
        assert!(
            !self.threads.iter().any(JoinHandle::is_finished),
            "a client has panicked"
        );
        std::mem::take(&mut self.shared.tally.lock())
    }

    /// Reads back every key in `write_once_keys`. Returns the number of keys checked and the names
    /// of the lost keys.
    pub(crate) fn audit(&self) -> (usize, Vec<String>) {
        let write_once_keys = self.shared.write_once_keys.lock().clone();
        let mut redis = Redis::connect(self.shared.redis, &self.shared.password)
            .expect("audit client should connect");
        let mut lost = Vec::new();
        for keys in write_once_keys.chunks(100) {
            let values = redis
                .call(&format!("MGET {}", keys.join(" ")))
                .expect("MGET should succeed");
            assert_eq!(values.len(), keys.len());
            let missing = keys
                .iter()
                .zip(values)
                .filter(|(_, value)| value.as_deref() != Some("1"));
            lost.extend(missing.map(|(key, _)| key.clone()));
        }
        (write_once_keys.len(), lost)
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            // Ignore the result, because `Clients::take` already checks for panicked client
            // threads.
            let _ = thread.join();
        }
    }
}

/// One client, with the expected state of its keys and its counter.
#[derive(Default)]
struct Client {
    id: usize,
    acknowledged: [Option<u64>; KEYS],
    /// Writes that may have been applied or may still be applied, as `(key, value)`.
    ambiguous_writes: Vec<(usize, u64)>,
    count: u64,
    ambiguous_increments: u64,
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
            let result = open
                .take()
                .map_or_else(connect, Ok)
                .and_then(|mut connection| {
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
            // Read every 7th key, wrapping around, to check both recent and old writes. 7 is
            // coprime to `KEYS`, so every key is eventually read.
            1 => self.read(connection, round * 7 % KEYS),
            2 => self.increment(connection),
            _ => {
                let key = format!("kept-{}-{round}", self.id);
                connection
                    .set(&key, 1)
                    .map(|()| shared.write_once_keys.lock().push(key))
            }
        }
    }

    fn write(
        &mut self,
        connection: &mut dyn Connection,
        key: usize,
        value: u64,
    ) -> Result<(), Error> {
        let result = connection.set(&format!("key-{}-{key}", self.id), value);
        match result {
            Ok(()) => self.acknowledged[key] = Some(value),
            Err(Error::Closed | Error::Ambiguous(_)) => self.ambiguous_writes.push((key, value)),
            Err(Error::Refused(_) | Error::Incorrect(_)) => {}
        }
        result
    }

    fn read(&self, connection: &mut dyn Connection, key: usize) -> Result<(), Error> {
        let name = format!("key-{}-{key}", self.id);
        let (found, expected) = (connection.get(&name)?, self.acknowledged[key]);
        if found == expected
            || found.is_some_and(|value| self.ambiguous_writes.contains(&(key, value)))
        {
            return Ok(());
        }
        Err(Error::Incorrect(format!(
            "{name} is {found:?}, but {expected:?} was acknowledged"
        )))
    }

    fn increment(&mut self, connection: &mut dyn Connection) -> Result<(), Error> {
        let name = format!("counter-{}", self.id);
        let result = connection.increment(&name);
        if matches!(result, Err(Error::Closed | Error::Ambiguous(_))) {
            self.ambiguous_increments += 1;
        }
        let count = result?;
        let before = std::mem::replace(&mut self.count, count);
        // The counter must have grown by 1, plus at most 1 for each increment whose outcome is
        // unknown.
        let ambiguous = std::mem::take(&mut self.ambiguous_increments);
        if (before + 1..=before + 1 + ambiguous).contains(&count) {
            return Ok(());
        }
        Err(Error::Incorrect(format!(
            "{name} went from {before} to {count}, with {ambiguous} ambiguous increments"
        )))
    }
}
