//! Per-test temporary directories for the files that nodes read, such as secrets, keys and
//! certificates.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::process::run;

/// A temporary directory that is removed on drop.
pub struct TempDir(PathBuf);

impl TempDir {
    #[expect(
        clippy::new_without_default,
        reason = "`Default` should not create a directory"
    )]
    pub fn new() -> TempDir {
        static CREATED: AtomicU32 = AtomicU32::new(0);
        loop {
            let number = CREATED.fetch_add(1, Ordering::Relaxed);
            let path =
                std::env::temp_dir().join(format!("shoal-test-{}-{number}", std::process::id()));
            match fs::create_dir(&path) {
                Ok(()) => return Self(path),
                // Retry with the next number. A test in another PID namespace can have the same
                // process ID, and thus the same path.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => panic!("{}: {error}", path.display()),
            }
        }
    }

    /// Atomically writes a file with mode 0600 and returns its path.
    pub fn write(&self, name: &str, text: &str) -> String {
        let (path, draft) = (self.0.join(name), self.0.join(format!("{name}.draft")));
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&draft);
        file.and_then(|mut file| file.write_all(text.as_bytes()))
            .expect("temporary file should be writable");
        fs::rename(&draft, &path).expect("renaming the temporary file should succeed");
        path.to_str()
            .expect("path should be valid UTF-8")
            .to_string()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    pub fn set_mode(&self, name: &str, mode: u32) {
        fs::set_permissions(self.0.join(name), Permissions::from_mode(mode))
            .expect("setting the file mode should succeed");
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // Cleanup is best effort; no test depends on it.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Generates a cluster secret by running `shoal secret`.
pub fn secret() -> String {
    let result = run(&["secret"]);
    assert_eq!(result.code, 0, "{}", result.stderr);
    result.stdout.trim().to_string()
}

/// An API keys file, and the cluster secret that a node with API keys needs.
pub struct ApiKeys {
    dir: TempDir,
    paths: [String; 2],
}

impl ApiKeys {
    #[expect(clippy::new_without_default, reason = "it creates files")]
    pub fn new() -> ApiKeys {
        let dir = TempDir::new();
        ApiKeys {
            paths: [dir.write("keys", ""), dir.write("secret", &secret())],
            dir,
        }
    }

    /// Runs `shoal key` with `arguments`, and returns the new API key.
    pub fn issue(&self, arguments: &[&str]) -> String {
        run(&[&["key", "--file", &self.paths[0]], arguments].concat())
            .stdout
            .trim()
            .into()
    }

    pub fn revoke_all(&self) {
        self.dir.write("keys", "");
    }

    /// The flags that make a node use these files.
    pub fn flags(&self) -> [&str; 4] {
        [
            "--api-keys-file",
            &self.paths[0],
            "--cluster-secret-file",
            &self.paths[1],
        ]
    }
}
