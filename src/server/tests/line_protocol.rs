//! A protocol of lines, for tests: `AUTH key`, `GET key`, `PUT key value`. Limits, timeouts and TLS are those of the edge.

use std::error::Error;
use std::io;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use crate::edge::{Caller, ConnectionState, Edge, Protocol, Reach, Rejection, TimeoutStream};
use crate::model::{Condition, Key};
use crate::node::{NewValue, Operation, Outcome};
use crate::security::Right;

pub(super) struct LineProtocol(pub(super) Edge);

impl Protocol for LineProtocol {
    async fn serve(
        &self,
        mut stream: TimeoutStream,
        caller: &Caller,
        state: &ConnectionState,
    ) -> io::Result<()> {
        if let Some(rejection) = caller.refused {
            return stream.write_all(&LineProtocol::rejection(rejection)).await;
        }
        let (mut stream, mut line, mut api_key) = (BufReader::new(stream), String::new(), None);
        while stream.read_line(&mut line).await? > 0 {
            let _serving = state.begin();
            let answer = self.answer(&mut api_key, line.trim_end()).await;
            let answer = answer.unwrap_or_else(|error| format!("ERROR {error}"));
            stream.write_all(format!("{answer}\n").as_bytes()).await?;
            stream.flush().await?;
            line.clear();
        }
        Ok(())
    }

    fn rejection(rejection: Rejection) -> Vec<u8> {
        format!("ERROR {rejection}\n").into_bytes()
    }
}

impl LineProtocol {
    async fn answer(&self, api_key: &mut Option<String>, line: &str) -> Result<String, Box<dyn Error>> {
        let words: Vec<&str> = line.splitn(3, ' ').collect();
        if let ["AUTH", shown] = *words {
            *api_key = Some(shown.into());
        }
        let client = self.0.authorizer.client(api_key.as_deref(), || true)?;
        let (right, operation) = match *words {
            ["AUTH", _] => return Ok("OK".into()),
            ["GET", key] => (Right::Read, Operation::Get(Key::parse(key)?)),
            ["PUT", key, value] => {
                let new = NewValue { value: value.to_string().into(), content_type: None, ttl: None };
                (Right::Write, Operation::Put(Key::parse(key)?, new, Condition::Always))
            }
            _ => return Err("unknown command".into()),
        };
        client.check(right, operation.key())?;
        let performed = self.0.perform(&operation, Reach::Cluster, self.0.node.now(), |_| true).await?;
        Ok(match performed.done.outcome {
            Outcome::Hit(entry) => format!("VALUE {}", String::from_utf8_lossy(&entry.value)),
            Outcome::Stored { .. } => "OK".into(),
            _ => "NONE".into(),
        })
    }
}
