//! Summary statistics and command-line flags for benchmarks.

use std::process::Command;

use crate::namespace;
use crate::process::binary;

/// Measurements of one quantity.
#[derive(Clone, Default)]
pub struct Measurements(Vec<f64>);

impl Measurements {
    pub fn add(&mut self, value: f64) {
        self.0.push(value);
    }

    #[expect(clippy::len_without_is_empty, reason = "no caller needs it")]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn min(&self) -> f64 {
        self.0.iter().copied().fold(f64::INFINITY, f64::min)
    }

    pub fn max(&self) -> f64 {
        self.0.iter().copied().fold(0.0, f64::max)
    }

    pub fn median(&self) -> f64 {
        self.quantile(0.5)
    }

    /// Returns the nearest-rank quantile, where `fraction` is between 0 and 1.
    pub fn quantile(&self, fraction: f64) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        let rank = (fraction * sorted.len() as f64).ceil() as usize;
        sorted.get(rank.max(1) - 1).copied().unwrap_or(f64::NAN)
    }

    /// Divides each measurement by the corresponding one in `other`.
    pub fn divided_by(&self, other: &Measurements) -> Measurements {
        self.0
            .iter()
            .zip(&other.0)
            .map(|(own, other)| own / other)
            .collect()
    }
}

impl FromIterator<f64> for Measurements {
    fn from_iter<I: IntoIterator<Item = f64>>(values: I) -> Measurements {
        Measurements(values.into_iter().collect())
    }
}

/// Parses the value that follows `name` on the command line, or returns `default` if the flag is
/// absent.
pub fn flag<T: std::str::FromStr>(name: &str, default: T) -> T {
    let mut arguments = std::env::args()
        .skip_while(|argument| argument != name)
        .skip(1);
    arguments.next().map_or(default, |text| {
        text.parse()
            .unwrap_or_else(|_| panic!("invalid value {text:?} for {name}"))
    })
}

/// Returns whether `name` is on the command line.
pub fn has_flag(name: &str) -> bool {
    std::env::args().any(|argument| argument == name)
}

/// Prints the path and the version of the binary under test, and of the one that `--base` names.
pub fn print_builds() {
    if namespace::is_rerun() {
        return;
    }

    for (role, path) in [("build", binary()), ("base", flag("--base", String::new()))] {
        if !path.is_empty() {
            let output = Command::new(&path).arg("--version").output();
            let output = output.unwrap_or_else(|error| panic!("{path}: {error}"));
            println!(
                "{role}: {path}, {}",
                String::from_utf8_lossy(&output.stdout).trim()
            );
        }
    }
}
