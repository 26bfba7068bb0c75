//! The macros that run a scenario at several sizes.

/// Turns each scenario into one test for each size. `make test` runs those that are `quick`.
macro_rules! at_every_size {
    ($($scenario:ident: quick [$($quick:ident),*], soak [$($slow:ident),*];)*) => {
        $(mod $scenario {
            $(#[test]
            fn $quick() {
                super::$scenario(size!($quick));
            })*

            $(#[test]
            #[ignore = "runs in `make soak`"]
            fn $slow() {
                super::$scenario(size!($slow));
            })*
        })*
    };
}

/// The setup that a test's name stands for: `n10` has 10 nodes.
macro_rules! size {
    ($name:ident) => {
        crate::cluster::Setup::of(stringify!($name)[1..].parse().expect("a number of nodes"))
    };
}
