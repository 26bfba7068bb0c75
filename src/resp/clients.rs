//! Describes a connection as `CLIENT LIST` does.

use crate::edge::{Activity, Buffers, Client, ClientState};
use crate::types::UptimeMs;

impl Client {
    /// The node's end of the connection.
    pub(super) fn local_address(&self) -> String {
        self.caller
            .socket
            .map(|(address, _)| address.to_string())
            .unwrap_or_default()
    }

    /// Returns the connection's line in `CLIENT LIST`: the fields of Redis 7.2, and `tot-cmds` of
    /// later versions.
    pub(super) fn describe(&self, now: UptimeMs) -> String {
        let state = self.state.lock();
        let ClientState {
            name,
            library,
            library_version,
            activity,
            buffers,
            ..
        } = &*state;
        let Activity {
            commands,
            database,
            transaction_bytes,
            subscriptions,
            queued,
            tracking,
            ..
        } = activity;
        let Buffers {
            input,
            input_free,
            arguments,
            output_capacity,
            output_peak,
            blocked,
        } = buffers;

        let ([sub, psub, ssub], (messages, message_bytes)) = subscriptions
            .as_ref()
            .map(|(counts, backlog)| (*counts, backlog.size()))
            .unwrap_or_default();
        let flags = [
            ('P', subscriptions.is_some()),
            ('x', queued.is_some()),
            ('b', self.caller.is_blocked()),
            ('t', tracking.is_some()),
            ('R', tracking.is_some_and(|tracking| tracking.is_broken)),
            ('B', tracking.is_some_and(|tracking| tracking.is_broadcast)),
        ];
        let flags = String::from_iter(
            flags
                .iter()
                .filter(|(_, is_set)| *is_set)
                .map(|(flag, _)| flag),
        );
        let flags = if flags.is_empty() { "N" } else { &flags };

        format!(
            "id={id} addr={addr} laddr={laddr} fd={fd} name={name} age={age} idle={idle} flags={flags} db={database} \
             sub={sub} psub={psub} ssub={ssub} multi={multi} qbuf={input} qbuf-free={input_free} argv-mem={arguments} \
             multi-mem={transaction_bytes} rbs={output_capacity} rbp={output_peak} obl={blocked} oll={messages} \
             omem={omem} tot-mem={total} events={events} cmd={cmd} user={user} redir={redir} resp={resp} \
             lib-name={library} lib-ver={library_version} tot-cmds={commands}\n",
            id = self.id,
            addr = self.caller.address,
            laddr = self.local_address(),
            fd = self.caller.socket.map_or(-1, |(_, descriptor)| descriptor),
            age = now.since(self.since) / 1000,
            idle = now.since(activity.at.max(self.since)) / 1000,
            multi = queued.map_or(-1, |count| count as i64),
            omem = blocked + message_bytes,
            total = input
                + input_free
                + arguments
                + transaction_bytes
                + blocked.max(output_capacity)
                + message_bytes,
            events = if *blocked > 0 { "rw" } else { "r" },
            cmd = activity.last_command.unwrap_or("NULL"),
            user = state.user(),
            redir = tracking.map_or(-1, |tracking| tracking.redirect as i64),
            resp = activity.resp_version.max(2),
        )
    }
}

impl ClientState {
    /// The Redis username.
    pub(super) fn user(&self) -> &str {
        self.user.as_deref().unwrap_or("default")
    }
}
