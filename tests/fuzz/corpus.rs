//! Writes the seed corpus for every fuzz target. Usage: `corpus DIRECTORY`.

use std::fs;
use std::path::PathBuf;

fn main() -> std::io::Result<()> {
    let dir: PathBuf = std::env::args_os()
        .nth(1)
        .expect("usage: corpus DIRECTORY")
        .into();
    for target in shoal::fuzzing::TARGETS {
        let target_dir = dir.join(target.name);
        fs::create_dir_all(&target_dir)?;
        for (index, bytes) in (target.corpus)().iter().enumerate() {
            fs::write(target_dir.join(format!("start-{index}")), bytes)?;
        }
    }
    Ok(())
}
