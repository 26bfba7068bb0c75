//! What a node tells systemd; see sd_notify(3).

use std::os::unix::net::UnixDatagram;

use crate::files::TempDir;
use crate::node::Node;
use crate::ports::unused_address;
use crate::process::{Signal, WAIT_TIMEOUT, binary};

#[test]
fn node_is_ready_only_after_its_join_even_if_it_reloads() {
    let directory = TempDir::new();
    let systemd = UnixDatagram::bind(directory.path("notify")).unwrap();
    let next = || {
        let mut message = [0; 256];
        let length = systemd.recv(&mut message).ok()?;
        Some(String::from_utf8_lossy(&message[..length]).into_owned())
    };
    let socket = format!("NOTIFY_SOCKET={}", directory.path("notify").display());
    let file = directory.write("shoal.toml", "quorum = 2\n");
    let (first, second) = (unused_address(), unused_address());
    let flags = ["--config", &file, "--join", &second.to_string()];
    let node = Node::start_with_command(&["env", &socket, &binary()], "n1", first, &flags);

    // The second reload shows that the first has ended.
    for (setting, line) in [
        ("copies", "copies = 3"),
        ("detection", "detection = \"fast\""),
    ] {
        directory.write("shoal.toml", &format!("quorum = 2\n{line}\n"));
        node.signal(Signal::HUP);
        assert!(
            node.log().wait_for(&format!("{setting}\",\"timestamp")),
            "{}",
            node.log().tail(5)
        );
    }
    systemd.set_nonblocking(true).unwrap();
    assert_eq!(next(), None);

    systemd.set_nonblocking(false).unwrap();
    systemd.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let _peer = Node::start_at("n2", second, &["--quorum=2", "--join", &first.to_string()]);
    assert_eq!(next().unwrap().trim(), "READY=1");
    node.signal(Signal::HUP);
    assert!(next().unwrap().starts_with("RELOADING=1"));
    assert_eq!(next().unwrap().trim(), "READY=1");
}
