#![doc = include_str!("README.md")]
#![forbid(unsafe_code)]

mod condition;
mod config;
mod epoch;
pub mod format1;
pub mod local;
pub mod logs;
mod routes;
pub mod timing;
pub mod transaction;
pub mod views;

pub use self::condition::Condition;
pub use self::config::Config;
pub use self::epoch::{Epoch, Instance, Position, Row};
pub use self::logs::{Logs, Loss, Payload};
pub use self::routes::{Routes, Update};
pub use self::views::Control;
