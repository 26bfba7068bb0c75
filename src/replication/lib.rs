#![doc = include_str!("README.md")]
#![forbid(unsafe_code)]

mod condition;
mod config;
pub mod control;
mod epoch;
mod lineage;
pub mod local;
pub mod logs;
mod quorum;
pub mod restart;
mod routes;
pub mod timing;
pub mod transaction;
mod view;
mod write_set;

pub use self::condition::Condition;
pub use self::config::Config;
pub use self::control::Control;
pub use self::epoch::{Epoch, Instance, Position, Row};
pub use self::lineage::History;
pub use self::logs::{Logs, Payload};
pub use self::quorum::Quorum;
pub use self::routes::{Routes, Update};
pub use self::view::{Status, View};
pub use self::write_set::{Keys, Loss, Purge, WriteSet};
