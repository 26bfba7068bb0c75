//! A connection to a server.
//!
//! Invariant: every wait and every reply is bounded, and every error names the server.

use std::collections::HashMap;
use std::time::Duration;
use std::{fmt, io};

use redis::{Cmd, FromRedisValue, Pipeline, Value, cmd};
use shoal_client::ClientTls;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::reply::{REPLIES_BYTES_MAX, Replies};
use crate::{Error, Options, Progress, Server};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The retries after `TRYAGAIN` outlast a failover.
const RETRIES: u32 = 10;
/// Those after `LOADING` or `BUSY` last for ten minutes: a server may load a large file, or run a slow
/// script.
const PATIENT_RETRIES: u32 = 1200;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A connection that waits for the other side is used this often. Redis can close an idle one after a
/// second, and a new one could reach a server that has restarted.
pub(crate) const KEEPALIVE_PERIOD: Duration = Duration::from_millis(400);
const SCAN_COUNT: u64 = 1000;

pub(crate) struct Connection<'a> {
    pub(crate) server: &'a Server,
    input: Input,
    output: Output,
    progress: &'a dyn Progress,
    database: u32,
    /// Whether `SELECT` has an effect, once that is known.
    has_databases: Option<bool>,
    /// Whether the server has replied with `LOADING`, which can invalidate a cursor.
    pub(crate) has_loaded: bool,
}

type Input = BufReader<Box<dyn AsyncRead + Unpin>>;
type Output = Box<dyn AsyncWrite + Unpin>;

impl<'a> Connection<'a> {
    pub(crate) async fn open(
        server: &'a Server,
        options: &Options,
        progress: &'a dyn Progress,
    ) -> Result<Connection<'a>, Error> {
        let tls = options.tls.as_ref().ok_or(Error::Usage(
            "rediss:// requires CA certificates (--tls-ca)",
        ));
        let tls = server.uses_tls.then_some(tls).transpose()?;

        let connected = timeout(TIMEOUT, connect(server, tls))
            .await
            .unwrap_or_else(|late| Err(late.into()));
        let (input, output) = connected.map_err(|error| connection_failed(server, error))?;
        let mut connection = Connection {
            server,
            input,
            output,
            progress,
            database: 0,
            has_databases: None,
            has_loaded: false,
        };

        if !server.password.is_empty() {
            let user = Some(&server.user).filter(|user| !user.is_empty());
            // The reply is not shown, because "unknown command" repeats the arguments.
            if connection
                .send(cmd("AUTH").arg(user).arg(&server.password))
                .await?
                != Value::Okay
            {
                return Err(connection.refused("authentication failed"));
            }
        }

        connection.query::<()>(&cmd("PING")).await?;
        Ok(connection)
    }

    pub(crate) async fn select(&mut self, database: u16) -> Result<(), Error> {
        if !self.try_select(database.into()).await? {
            return Err(self.refused(format!("database {database} does not exist")));
        }
        Ok(())
    }

    /// Returns `false` if the server does not have the database.
    pub(crate) async fn try_select(&mut self, database: u32) -> Result<bool, Error> {
        if database == self.database {
            return Ok(true);
        }
        if !self.has_databases().await? {
            return Ok(false);
        }

        match self.send(cmd("SELECT").arg(database)).await? {
            Value::ServerError(error) if error.code() == "ERR" => return Ok(false),
            Value::ServerError(error) if error.code() == "NOPERM" => {
                return Err(self.refused(format!(
                    "NOPERM the user may not select database {database}; allow that, or end the source URL in /0 to copy only database 0"
                )));
            }
            reply => self.parse::<()>(reply)?,
        }
        self.database = database;
        Ok(true)
    }

    /// Kvrocks and some proxies accept any number, and stay in database 0.
    async fn has_databases(&mut self) -> Result<bool, Error> {
        if self.has_databases.is_none() {
            let reply = self.send(cmd("SELECT").arg(i32::MAX)).await?;
            self.has_databases = Some(reply != Value::Okay);
        }
        Ok(self.has_databases == Some(true))
    }

    /// Keeps the server from closing the connection. The reply may be an error.
    pub(crate) async fn keep_alive(&mut self) -> Result<(), Error> {
        let ping = cmd("PING").get_packed_command();
        self.exchange(&ping, 1).await.map(drop)
    }

    /// Returns the databases that `INFO` says have keys, if the server reveals them.
    pub(crate) async fn used_databases(&mut self) -> Result<Vec<u32>, Error> {
        let reply = self.send(cmd("INFO").arg("keyspace")).await?;
        let text: String = self.parse(reply).unwrap_or_default();
        let lines = text.lines().filter(|line| !line.contains(":keys=0,"));
        let numbers = lines.filter_map(|line| line.strip_prefix("db")?.split_once(":keys="));
        Ok(numbers
            .filter_map(|(number, _)| number.parse().ok())
            .collect())
    }

    /// Returns a field of `INFO`, or `None` if the server does not reveal it.
    pub(crate) async fn info(
        &mut self,
        section: &str,
        field: &str,
    ) -> Result<Option<String>, Error> {
        let reply = self.send(cmd("INFO").arg(section)).await?;
        let text: String = self.parse(reply).unwrap_or_default();
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        Ok(value.map(String::from))
    }

    /// Returns a field of `HELLO`, which needs no right. `None` before Redis 6.
    pub(crate) async fn hello(&mut self, field: &str) -> Result<Option<String>, Error> {
        let reply = self.send(cmd("HELLO").arg(2)).await?;
        let mut fields: HashMap<String, Value> = self.parse(reply).unwrap_or_default();
        Ok(fields
            .remove(field)
            .and_then(|value| self.parse(value).ok()))
    }

    pub(crate) async fn is_cluster(&mut self) -> Result<bool, Error> {
        Ok(match self.hello("mode").await? {
            Some(mode) => mode == "cluster",
            None => self.info("cluster", "cluster_enabled").await?.as_deref() == Some("1"),
        })
    }

    /// Returns the next cursor, if there is one, and a page of the keys that `options` selects.
    pub(crate) async fn scan(
        &mut self,
        cursor: u64,
        options: &Options,
    ) -> Result<(Option<u64>, Vec<Vec<u8>>), Error> {
        let pattern = options.pattern.as_deref().unwrap_or("*");
        let (next, names) = self
            .query(cmd("SCAN").arg((cursor, "MATCH", pattern, "COUNT", SCAN_COUNT)))
            .await?;
        Ok(((next != 0).then_some(next), names))
    }

    pub(crate) async fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T, Error> {
        let reply = self.send(command).await?;
        self.parse(reply)
    }

    /// Returns the reply, which may be an error.
    pub(crate) async fn send(&mut self, command: &Cmd) -> Result<Value, Error> {
        let mut replies = self.repeat(&command.get_packed_command(), 1).await?;
        Ok(replies.remove(0))
    }

    /// Like [`Connection::pipeline`], for commands that can be repeated.
    pub(crate) async fn read_all(&mut self, commands: &Pipeline) -> Result<Vec<Value>, Error> {
        self.repeat(&commands.get_packed_pipeline(), commands.len())
            .await
    }

    /// Sends `count` commands again for as long as the server refuses one for a reason that passes.
    async fn repeat(&mut self, commands: &[u8], count: usize) -> Result<Vec<Value>, Error> {
        let mut retries = 0;
        loop {
            let replies = self.exchange(commands, count).await?;
            let has = |code| {
                let mut replies = replies.iter();
                replies
                    .any(|reply| matches!(reply, Value::ServerError(error) if error.code() == code))
            };
            self.has_loaded |= has("LOADING");

            let patient = ["LOADING", "BUSY"].into_iter().find(|code| has(code));
            let retries_max = match patient {
                Some(_) => PATIENT_RETRIES,
                None if has("TRYAGAIN") => RETRIES,
                None => 0,
            };
            if retries >= retries_max {
                return Ok(replies);
            }
            if let (Some(code), RETRIES) = (patient, retries) {
                let server = self.server;
                let warning =
                    format!("{server} replies with {code}; waiting for up to ten minutes");
                self.progress.warn(&warning);
            }
            retries += 1;
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the reply to each command, which may be an error.
    pub(crate) async fn pipeline(&mut self, commands: &Pipeline) -> Result<Vec<Value>, Error> {
        self.exchange(&commands.get_packed_pipeline(), commands.len())
            .await
    }

    /// Reads while it writes, because a server may stop reading until its replies are taken.
    async fn exchange(&mut self, commands: &[u8], count: usize) -> Result<Vec<Value>, Error> {
        let write = async {
            self.output.write_all(commands).await?;
            self.output.flush().await
        };
        let read = Replies::read(&mut self.input, count, REPLIES_BYTES_MAX);
        let exchanged = timeout(TIMEOUT, async { tokio::try_join!(write, read) }).await;
        match exchanged.unwrap_or_else(|late| Err(late.into())) {
            Ok(((), replies)) => Ok(replies),
            Err(error) => Err(connection_failed(self.server, error)),
        }
    }

    /// Ends `commands`, which start with `MULTI`, and returns the reply to `EXEC`.
    pub(crate) async fn exec(&mut self, commands: &mut Pipeline) -> Result<Value, Error> {
        let mut replies = self.pipeline(commands.cmd("EXEC")).await?;
        let result = replies.pop().unwrap_or(Value::Nil);
        // The error of a command that was not queued says more than `EXECABORT`.
        Ok(replies
            .into_iter()
            .find(|reply| matches!(reply, Value::ServerError(_)))
            .unwrap_or(result))
    }

    /// Converts a reply. Fails if it is an error, or an array that has one.
    pub(crate) fn parse<T: FromRedisValue>(&self, reply: Value) -> Result<T, Error> {
        let parts = reply.as_sequence().unwrap_or(std::slice::from_ref(&reply));
        if let Some(error) = parts
            .iter()
            .find(|part| matches!(part, Value::ServerError(_)))
        {
            return Err(self.unexpected(error));
        }
        T::from_redis_value(reply).map_err(|_| self.refused("unexpected reply"))
    }

    pub(crate) fn unexpected(&self, reply: &Value) -> Error {
        let Value::ServerError(error) = reply else {
            return self.refused("unexpected reply");
        };
        self.refused(format!(
            "{} {}",
            error.code(),
            error.details().unwrap_or_default()
        ))
    }

    pub(crate) fn refused(&self, reason: impl fmt::Display) -> Error {
        Error::Refused(format!("{}: {reason}", self.server))
    }
}

/// Starts a transaction for [`Connection::exec`].
pub(crate) fn multi() -> Pipeline {
    let mut commands = Pipeline::new();
    commands.cmd("MULTI");
    commands
}

async fn connect(server: &Server, tls: Option<&ClientTls>) -> io::Result<(Input, Output)> {
    let stream = TcpStream::connect(server.to_string()).await?;
    stream.set_nodelay(true)?;
    Ok(match tls {
        Some(tls) => split(
            tls.connect(stream, server.host.trim_matches(['[', ']']))
                .await?,
        ),
        None => split(stream),
    })
}

fn split(stream: impl AsyncRead + AsyncWrite + 'static) -> (Input, Output) {
    let (input, output) = tokio::io::split(stream);
    (BufReader::new(Box::new(input)), Box::new(output))
}

fn connection_failed(server: &Server, error: impl fmt::Display) -> Error {
    Error::Unreachable(format!("connection to {server} failed: {error}"))
}
