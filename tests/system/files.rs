//! Ownership and permission checks on secret files.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::PathBuf;

pub(crate) use shoal_kit::files::{TempDir, secret};

use crate::needs::Need::{Root, Tool};
use crate::needs::skip_if_missing;
use crate::process::{CommandOutput, WAIT_TIMEOUT, binary, poll, run};

/// The UID and GID of `nobody`: a user other than the one running the tests.
const NOBODY: u32 = 65_534;

/// Runs a node that is expected to reject its files and exit before it binds a port.
fn start(flag: &str, file: &str, cluster_secret: &str) -> CommandOutput {
    let mut flags = vec!["node", "--listen", "127.0.0.1:0", flag, file];
    if flag == "--api-keys-file" {
        flags.extend(["--cluster-secret-file", cluster_secret]);
    }
    run(&flags)
}

#[test]
fn secret_another_user_could_replace_is_rejected_with_a_fix() {
    if skip_if_missing(&[Root]) {
        return;
    }

    let dir = TempDir::new();
    let cluster_secret = dir.write("cluster-secret", &secret());
    fs::create_dir_all(dir.path("open/inner")).expect("mkdir should succeed");
    fs::create_dir_all(dir.path("away/inner")).expect("mkdir should succeed");

    let assert_rejected = |file: &str, words: &[&str]| {
        // The node checks the config file's permissions too, because that file holds the paths of
        // the secret files.
        for flag in ["--cluster-secret-file", "--api-keys-file", "--config"] {
            let result = start(flag, file, &cluster_secret);
            let named = words.iter().all(|word| result.stderr.contains(word));
            assert!(
                result.code == 2 && named,
                "{flag} {file}: {}",
                result.stderr
            );
        }
    };

    // Rejected: the file is owned by another user.
    let owned = dir.write("owned", &secret());
    chown(&owned, Some(NOBODY), Some(NOBODY)).expect("chown should succeed");
    assert_rejected(&owned, &["owned is owned by user 65534", "chown 0 "]);

    // Rejected: an ancestor directory is writable by everyone, or by a group other than the node's.
    chown(dir.path("open"), None, Some(NOBODY)).expect("chown should succeed");
    for mode in [0o777, 0o775, 0o757] {
        dir.set_mode("open", mode);
        for name in ["open/secret", "open/inner/secret"] {
            let file = dir.write(name, &secret());
            assert_rejected(
                &file,
                &[
                    "open has insecure permissions ",
                    &format!("permissions {mode:o}"),
                    "chmod go-w ",
                ],
            );
        }
    }

    // Rejected: an ancestor directory is owned by another user.
    let foreign = dir.write("away/inner/secret", &secret());
    chown(dir.path("away"), Some(NOBODY), Some(NOBODY)).expect("chown should succeed");
    assert_rejected(&foreign, &["away is owned by user 65534"]);

    // For a symlink, both its location and its target are checked.
    let safe = dir.write("safe", &secret());
    symlink(&safe, dir.path("open/link")).expect("symlink should succeed");
    symlink(dir.path("open/secret"), dir.path("to-open")).expect("symlink should succeed");
    symlink("open/inner", dir.path("to-inner")).expect("symlink should succeed");
    for name in [
        "open/link",
        "to-open",
        "to-inner/secret",
        "to-inner/../../safe",
    ] {
        assert_rejected(
            dir.path(name).to_str().expect("path should be UTF-8"),
            &["open has insecure permissions "],
        );
    }

    // Rejected: the symlink is owned by another user. That user could replace the symlink, even in
    // a sticky directory.
    dir.set_mode("open", 0o1777);
    let foreign_link = dir.path("open/lent");
    symlink(&safe, &foreign_link).expect("symlink should succeed");
    std::os::unix::fs::lchown(&foreign_link, Some(NOBODY), Some(NOBODY))
        .expect("chown should succeed");
    assert_rejected(
        foreign_link.to_str().expect("path should be UTF-8"),
        &["lent is owned by user 65534"],
    );
}

#[test]
fn secrets_mounted_by_orchestrators_are_accepted() {
    let dir = TempDir::new();
    let (text, own) = (secret(), dir.write("own", &secret()));

    // Recreate the layout of a Kubernetes secret volume. The mount is a sticky directory. The
    // secret is a symlink into `..data`, which is itself a symlink to the directory that holds the
    // current version.
    fs::create_dir_all(dir.path("mount/..2026_11_25")).expect("mkdir should succeed");
    dir.write("mount/..2026_11_25/secret", &text);
    dir.set_mode("mount", 0o3777);
    symlink("..2026_11_25", dir.path("mount/..data")).expect("symlink should succeed");
    symlink("..data/secret", dir.path("mount/secret")).expect("symlink should succeed");
    let mounted = dir
        .path("mount/secret")
        .to_str()
        .expect("path should be UTF-8")
        .to_string();

    for file in [&mounted, &own] {
        let node = crate::node::Node::start("n1", &["--cluster-secret-file", file]);
        assert!(
            poll(WAIT_TIMEOUT, || node.is_healthy()),
            "{}",
            node.log().tail(8)
        );
    }
}

/// The owner, permissions and mount options of a secret that an orchestrator has mounted.
struct SecretMount {
    file: &'static str,
    owner: u32,
    group: u32,
    mode: u32,
    directory_mode: u32,
    is_read_only: bool,
}

/// A supplementary group of the node, like `fsGroup` in Kubernetes.
const POD_GROUP: u32 = 2_000;

#[test]
fn secret_checks_consider_permissions_and_mount_options() {
    let name = "files::secret_checks_consider_permissions_and_mount_options";
    if skip_if_missing(&[Root, Tool("mount"), Tool("umount"), Tool("setpriv")]) {
        return;
    }
    if !crate::namespace::is_inside_of(
        name,
        &["--mount"],
        "mount -t tmpfs -o mode=755 tmpfs /mnt && exec \"$@\"",
    ) {
        return;
    }

    // Put the binary where another user can run it.
    fs::copy(binary(), "/mnt/shoal").expect("binary should be copied");
    let docker = SecretMount {
        file: "secret",
        owner: 0,
        group: 0,
        mode: 0o444,
        directory_mode: 0o3777,
        is_read_only: true,
    };
    let kubernetes = SecretMount {
        file: "..data/secret",
        group: POD_GROUP,
        mode: 0o440,
        ..docker
    };
    // The kubelet makes a ConfigMap directory world-writable, without the sticky bit.
    let config_map = SecretMount {
        directory_mode: 0o2777,
        ..kubernetes
    };

    for (mounted, expected_error) in [
        (&docker, None),
        (&kubernetes, None),
        (&config_map, None),
        (
            &SecretMount {
                is_read_only: false,
                ..config_map
            },
            Some("has insecure permissions 2777"),
        ),
        // On a read-only mount, the node accepts a file owned by another user. This is common with
        // Docker: the file keeps its owner from the host, and only root could `chown` it to the
        // node's user.
        (
            &SecretMount {
                owner: 1_000,
                ..docker
            },
            None,
        ),
        (
            &SecretMount {
                owner: 1_000,
                is_read_only: false,
                ..docker
            },
            Some("is owned by user 1000"),
        ),
        (
            &SecretMount {
                mode: 0o640,
                is_read_only: false,
                ..kubernetes
            },
            None,
        ),
        (
            &SecretMount {
                is_read_only: false,
                ..docker
            },
            Some("chown 65534 "),
        ),
        (
            &SecretMount {
                mode: 0o444,
                is_read_only: false,
                ..kubernetes
            },
            Some("chmod 640 "),
        ),
        (
            &SecretMount {
                mode: 0o666,
                ..docker
            },
            Some("can modify it"),
        ),
        (
            &SecretMount {
                mode: 0o464,
                ..docker
            },
            None,
        ),
        (
            &SecretMount {
                group: 3_000,
                mode: 0o464,
                ..docker
            },
            Some("can modify it"),
        ),
    ] {
        let result = start_as_pod(mounted);
        let is_expected = match expected_error {
            None => result.code == 0,
            Some(message) => result.code == 2 && result.stderr.contains(message),
        };
        assert!(
            is_expected,
            "{:o} {expected_error:?}: {}",
            mounted.mode, result.stderr
        );
    }
}

/// Mounts a secret with the given owner and permissions, and loads it as a non-root user in the
/// pod's group.
fn start_as_pod(mounted: &SecretMount) -> CommandOutput {
    let mount_point = PathBuf::from("/mnt/secrets");
    fs::create_dir_all(&mount_point).expect("mkdir should succeed");
    let mount = |arguments: &[&str]| {
        let status = std::process::Command::new("mount")
            .args(arguments)
            .arg(&mount_point)
            .status();
        assert!(
            status
                .expect("mount should run (Debian package: mount)")
                .success(),
            "{arguments:?}"
        );
    };

    mount(&[
        "-t",
        "tmpfs",
        "-o",
        &format!("mode={:o}", mounted.directory_mode),
        "tmpfs",
    ]);

    fs::create_dir_all(mount_point.join("..2026_11_25")).expect("mkdir should succeed");
    symlink("..2026_11_25", mount_point.join("..data")).expect("symlink should succeed");
    let file = mount_point.join(mounted.file);
    fs::write(&file, secret()).expect("file should be writable");
    chown(&file, Some(mounted.owner), Some(mounted.group)).expect("chown should succeed");
    fs::set_permissions(&file, Permissions::from_mode(mounted.mode)).expect("chmod should succeed");
    if mounted.is_read_only {
        mount(&["-o", "remount,ro"]);
    }

    let [user, group] = [NOBODY, POD_GROUP].map(|id| id.to_string());
    let output = std::process::Command::new("setpriv")
        .args([
            "--reuid",
            &user,
            "--regid",
            &user,
            "--groups",
            &group,
            "--",
            "/mnt/shoal",
            "proof",
            "--to",
            "n1",
        ])
        .args(["GET", "/internal/cluster/health", "--cluster-secret-file"])
        .arg(&file)
        .output()
        .expect("setpriv should run (Debian package: util-linux)");

    let status = std::process::Command::new("umount")
        .arg(&mount_point)
        .status();
    assert!(status.expect("umount should run").success());

    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let code = output.status.code().unwrap_or(-1);
    CommandOutput {
        code,
        stdout: text(&output.stdout),
        stderr: text(&output.stderr),
    }
}

#[test]
fn paths_owned_by_root_or_the_node_user_are_accepted() {
    if skip_if_missing(&[Root, Tool("setpriv")]) {
        return;
    }

    let dir = TempDir::new();
    let file = dir.write("secret", &secret());
    let own = dir.write("own", &secret());
    chown(&own, Some(NOBODY), Some(NOBODY)).expect("chown should succeed");

    // Copy the binary, because `nobody` may not have access to the build directory.
    let shoal = PathBuf::from(&own).with_file_name("shoal");
    fs::copy(binary(), &shoal).expect("binary should be copied");
    let shoal = shoal.to_str().expect("path should be UTF-8");

    // Run shoal as a non-root user. It should accept a file that this user owns, even though root
    // owns the parent directories.
    let sign = |file: &str| {
        let id = NOBODY.to_string();
        let result = std::process::Command::new("setpriv")
            .args([
                "--reuid",
                &id,
                "--regid",
                &id,
                "--clear-groups",
                "--",
                shoal,
                "proof",
                "--to",
                "n1",
            ])
            .args([
                "GET",
                "/internal/cluster/health",
                "--cluster-secret-file",
                file,
            ])
            .output()
            .expect("setpriv should run");
        (
            result.status.code(),
            String::from_utf8_lossy(&result.stderr).into_owned(),
        )
    };

    let (code, errors) = sign(&own);
    assert_eq!(code, Some(0), "{errors}");
    let (code, errors) = sign(&file);
    assert!(
        code == Some(2) && errors.contains("cannot read"),
        "{errors}"
    );
}
