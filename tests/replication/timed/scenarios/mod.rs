//! The scenarios. Each ends with the [audit](crate::audit), so it asserts only what is particular
//! to it.

#[macro_use]
mod sizes;

mod failures;
mod lanes;
mod membership;
mod moves;
mod partitions;
mod repair;
mod scale;
