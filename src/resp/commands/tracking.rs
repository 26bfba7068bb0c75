//! The subcommands of `CLIENT` for client tracking. [`Tracking`] has the state of a connection.

use super::{Call, Plan, Planned, reply};
use crate::commands::{Error, Reply, excerpt};
use crate::resp::Port;
use crate::resp::tracking::{Mode, Tracking, TrackingOptions};
use crate::types::Key;

/// The maximum number of prefixes of one connection, each of which is compared with the others.
const PREFIXES_MAX: usize = 256;

/// The options of `CLIENT TRACKING`, before they are checked against each other.
#[derive(Default)]
struct Options {
    redirect: Option<u64>,
    prefixes: Vec<Box<[u8]>>,
    is_broadcast: bool,
    is_opt_in: bool,
    is_opt_out: bool,
    has_no_loop: bool,
}

/// `CLIENT TRACKING ON | OFF [REDIRECT id] [PREFIX prefix]… [BCAST] [OPTIN] [OPTOUT]`
pub(super) fn tracking(call: &mut Call<'_, '_>) -> Planned {
    let mut options = Options::parse(call)?;
    match &*call.keyword(2) {
        "on" if call.session.port != Port::Sentinel => {}
        "on" => return Err(call.unknown_subcommand()),
        "off" => {
            call.session.tracking = None;
            return reply(Reply::OK);
        }
        _ => return Err(Error::SYNTAX),
    }

    let current = call.session.tracking.as_deref();
    let mode = options.mode(current.map(|tracking| tracking.mode))?;
    check_prefixes(&options.prefixes, current)?;
    if mode == Mode::Broadcast && options.prefixes.is_empty() {
        options.prefixes.push(Box::default());
    }

    Ok(Plan::Track(Box::new(TrackingOptions {
        mode,
        prefixes: options.prefixes,
        redirect: options.redirect,
    })))
}

/// `CLIENT CACHING YES | NO`
pub(super) fn caching(call: &mut Call<'_, '_>) -> Planned {
    let choice = (call.len() == 3).then(|| call.keyword(2));
    let Some(tracking) = &mut call.session.tracking else {
        return Err(Error::new(
            "CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        ));
    };

    tracking.caching = match (choice.as_deref(), tracking.mode) {
        (Some("yes"), Mode::OptIn) => Some(true),
        (Some("no"), Mode::OptOut) => Some(false),
        (Some("yes"), _) => {
            return Err(Error::new(
                "CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
            ));
        }
        (Some("no"), _) => {
            return Err(Error::new(
                "CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
            ));
        }
        _ => return Err(Error::SYNTAX),
    };
    reply(Reply::OK)
}

/// `CLIENT GETREDIR`
pub(super) fn getredir(call: &Call<'_, '_>) -> Planned {
    reply(redirect(call.session.tracking.as_deref()))
}

/// `CLIENT TRACKINGINFO`
pub(super) fn info(call: &Call<'_, '_>) -> Planned {
    let tracking = call.session.tracking.as_deref();
    let flags = tracking.map_or(vec![("off", true)], |tracking| {
        vec![
            ("on", true),
            ("bcast", tracking.mode == Mode::Broadcast),
            ("optin", tracking.mode == Mode::OptIn),
            ("caching-yes", tracking.caching == Some(true)),
            ("optout", tracking.mode == Mode::OptOut),
            ("caching-no", tracking.caching == Some(false)),
            ("broken_redirect", tracking.state().is_broken),
        ]
    });
    let flags = flags.into_iter().filter(|(_, is_set)| *is_set);
    let flags = flags.map(|(name, _)| Reply::bulk(name));
    let prefixes = tracking.iter().flat_map(|tracking| &tracking.prefixes);

    reply(Reply::map([
        ("flags", Reply::Array(flags.collect())),
        ("redirect", redirect(tracking)),
        (
            "prefixes",
            Reply::Array(prefixes.map(Reply::bulk).collect()),
        ),
    ]))
}

fn redirect(tracking: Option<&Tracking>) -> Reply {
    Reply::Integer(tracking.map_or(-1, |tracking| tracking.state().redirect as i64))
}

impl Options {
    fn parse(call: &Call<'_, '_>) -> Result<Options, Error> {
        let mut options = Options::default();
        let mut indexes = 3..call.len();
        while let Some(index) = indexes.next() {
            let mut argument = || indexes.next().ok_or(Error::SYNTAX);
            match &*call.keyword(index) {
                "redirect" if options.redirect.is_some() => {
                    return Err(Error::new(
                        "A client can only redirect to a single other client",
                    ));
                }
                "redirect" => options.redirect = Some(call.integer(argument()?)? as u64),
                "prefix" => options.prefixes.push(call.get(argument()?).into()),
                "bcast" => options.is_broadcast = true,
                "optin" => options.is_opt_in = true,
                "optout" => options.is_opt_out = true,
                "noloop" => options.has_no_loop = true,
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(options)
    }

    /// Returns the mode that the options ask for, if a connection can go there from its `current`
    /// one.
    fn mode(&self, current: Option<Mode>) -> Result<Mode, Error> {
        let was_broadcast = current.map(|mode| mode == Mode::Broadcast);
        let reason = if !self.is_broadcast && !self.prefixes.is_empty() {
            "PREFIX option requires BCAST mode to be enabled"
        } else if was_broadcast == Some(!self.is_broadcast) {
            "You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode."
        } else if self.is_broadcast && (self.is_opt_in || self.is_opt_out) {
            "OPTIN and OPTOUT are not compatible with BCAST"
        } else if self.is_opt_in && self.is_opt_out {
            "You can't use both OPTIN and OPTOUT"
        } else if self.is_opt_in && current == Some(Mode::OptOut)
            || self.is_opt_out && current == Some(Mode::OptIn)
        {
            "You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it with a different mode."
        } else if self.has_no_loop {
            // A client that waits for others to change a key would otherwise wake itself up.
            return Err(Error::unsupported(
                "NOLOOP is not supported: a client also gets the invalidations of its own writes",
            ));
        } else {
            return Ok(match self {
                Options {
                    is_broadcast: true, ..
                } => Mode::Broadcast,
                Options {
                    is_opt_in: true, ..
                } => Mode::OptIn,
                Options {
                    is_opt_out: true, ..
                } => Mode::OptOut,
                _ => Mode::Default,
            });
        };
        Err(Error::new(reason))
    }
}

/// Checks that the `new` prefixes are within the limits, and overlap neither with each other nor
/// with the connection's `current` ones.
fn check_prefixes(new: &[Box<[u8]>], current: Option<&Tracking>) -> Result<(), Error> {
    let existing = Vec::from_iter(current.iter().flat_map(|tracking| &tracking.prefixes));
    if new.len() + existing.len() > PREFIXES_MAX
        || new.iter().any(|prefix| prefix.len() > Key::BYTES_MAX)
    {
        return Err(Error::too_large(format!(
            "too many or too long prefixes: a client may track {PREFIXES_MAX}, of up to {} bytes",
            Key::BYTES_MAX
        )));
    }

    for (index, prefix) in new.iter().enumerate() {
        let existing = existing.iter().map(|other| (*other, "an existing"));
        let later = new[index + 1..]
            .iter()
            .map(|other| (other, "another provided"));
        let mut others = existing.chain(later);
        if let Some((other, which)) =
            others.find(|(other, _)| other.starts_with(prefix) || prefix.starts_with(other))
        {
            return Err(Error::new(format!(
                "Prefix '{}' overlaps with {which} prefix '{}'. Prefixes for a single client must not overlap.",
                excerpt(prefix),
                excerpt(other)
            )));
        }
    }
    Ok(())
}
