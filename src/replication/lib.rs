#![doc = include_str!("README.md")]
#![forbid(unsafe_code)]

mod condition;
mod config;
pub mod control;
mod epoch;
mod lineage;
pub mod local;
pub mod logs;
mod routes;
pub mod timing;
pub mod transaction;
mod view;

pub use self::condition::Condition;
pub use self::config::Config;
pub use self::control::Control;
pub use self::epoch::{Epoch, Instance, Position, Row};
pub use self::lineage::{History, Keys, WriteSet};
pub use self::logs::{Logs, Payload};
pub use self::routes::{Access, Routes, Update};
pub use self::view::{Status, View};
