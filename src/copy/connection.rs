//! A connection to a server.
//!
//! Invariant: every wait is bounded, and every error names the server.

use std::time::Duration;
use std::{fmt, io};

use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Cmd, FromRedisValue, Pipeline, RedisConnectionInfo, Value, cmd,
};
use shoal_client::ClientTls;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_util::either::Either;

use crate::{Error, Options, Server};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The retries after `TRYAGAIN` or `LOADING` outlast a failover, or the start of a node.
const RETRIES: usize = 10;
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(crate) struct Connection<'a> {
    pub(crate) server: &'a Server,
    redis: MultiplexedConnection,
    database: u16,
}

impl<'a> Connection<'a> {
    pub(crate) async fn open(
        server: &'a Server,
        options: &Options,
    ) -> Result<Connection<'a>, Error> {
        let tls = options.tls.as_ref().ok_or(Error::Usage(
            "rediss:// requires CA certificates (--tls-ca)",
        ));
        let tls = server.uses_tls.then_some(tls).transpose()?;

        let redis = timeout(TIMEOUT, connect(server, tls))
            .await
            .unwrap_or_else(|late| Err(late.into()));
        let redis = redis.map_err(|error| connection_failed(server, error))?;
        let mut connection = Connection {
            server,
            redis,
            database: 0,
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
        if !self.try_select(database).await? {
            return Err(self.refused(format!("database {database} does not exist")));
        }
        Ok(())
    }

    /// Returns `false` if the server does not have the database.
    pub(crate) async fn try_select(&mut self, database: u16) -> Result<bool, Error> {
        if database != self.database {
            match self.send(cmd("SELECT").arg(database)).await? {
                Value::ServerError(error) if error.code() == "ERR" => return Ok(false),
                reply => self.parse::<()>(reply)?,
            }
            self.database = database;
        }
        Ok(true)
    }

    /// Returns a number in `INFO`, or 0 if the server does not reveal it.
    pub(crate) async fn info(&mut self, section: &str, field: &str) -> Result<u64, Error> {
        let reply = self.send(cmd("INFO").arg(section)).await?;
        let text: String = self.parse(reply).unwrap_or_default();
        Ok(text
            .lines()
            .find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.parse().ok())
            .unwrap_or(0))
    }

    pub(crate) async fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T, Error> {
        let reply = self.send(command).await?;
        self.parse(reply)
    }

    /// Returns the reply, which may be an error.
    pub(crate) async fn send(&mut self, command: &Cmd) -> Result<Value, Error> {
        let mut retries = 0..RETRIES;
        loop {
            match self.redis.send_packed_command(command).await {
                Ok(Value::ServerError(error))
                    if matches!(error.code(), "TRYAGAIN" | "LOADING")
                        && retries.next().is_some() =>
                {
                    sleep(RETRY_DELAY).await;
                }
                reply => return reply.map_err(|error| connection_failed(self.server, error)),
            }
        }
    }

    /// Returns the reply to each command, which may be an error.
    pub(crate) async fn pipeline(&mut self, commands: &Pipeline) -> Result<Vec<Value>, Error> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        let replies = self
            .redis
            .send_packed_commands(commands, 0, commands.len())
            .await;
        replies.map_err(|error| connection_failed(self.server, error))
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

async fn connect(server: &Server, tls: Option<&ClientTls>) -> io::Result<MultiplexedConnection> {
    let stream = TcpStream::connect(server.to_string()).await?;
    stream.set_nodelay(true)?;
    let stream = match tls {
        Some(tls) => Either::Left(
            tls.connect(stream, server.host.trim_matches(['[', ']']))
                .await?,
        ),
        None => Either::Right(stream),
    };
    let settings = RedisConnectionInfo::default().set_skip_set_lib_name();
    let config = AsyncConnectionConfig::new().set_response_timeout(Some(TIMEOUT));
    let (connection, driver) = MultiplexedConnection::new_with_config(&settings, stream, config)
        .await
        .map_err(io::Error::other)?;
    tokio::spawn(driver);
    Ok(connection)
}

fn connection_failed(server: &Server, error: impl fmt::Display) -> Error {
    Error::Unreachable(format!("connection to {server} failed: {error}"))
}
