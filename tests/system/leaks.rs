//! A slip shows no secret, an API key sees only what its own rights allow, and a value cannot
//! control a terminal.

use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use shoal_kit::files::{ApiKeys, TempDir, secret};
use shoal_kit::full::keys;
use shoal_kit::resp::Client;

use crate::cluster::Cluster;
use crate::needs::Need::Tool;
use crate::needs::skip_if_missing;
use crate::node::Node;
use crate::process::{Process, WAIT_TIMEOUT, binary, poll, run};
use crate::tls::{TestCa, strs};

/// Asserts that `text` has no part of `secret`: neither as text, nor as a list of bytes.
#[track_caller]
fn assert_hides(text: &str, secret: &str) {
    let words = secret.split(['\n', ' ']).filter(|word| word.len() > 40);
    for word in words {
        let part = &word[word.len() - 24..word.len() - 8];
        let bytes = format!("{:?}", part.as_bytes());
        assert!(
            !text.contains(part) && !text.contains(bytes.trim_matches(['[', ']'])),
            "{text}"
        );
    }
}

#[test]
fn private_key_without_line_breaks_is_in_no_error_log_or_finding() {
    let directory = TempDir::new();
    let flags = TestCa::new("ca").write_node_files(&directory);
    let [cert, key, ca] = [1, 3, 5].map(|index| flags[index].as_str());
    let node = Node::start("n1", &strs(&flags));
    let address = node.address.to_string();
    let call = |arguments: &[&str]| {
        let output = run(&[arguments, &["--node", &address, "--tls-ca", ca]].concat());
        output.stdout + &output.stderr
    };
    assert!(poll(WAIT_TIMEOUT, || call(&["nodes"]).contains("healthy")));

    let pem = std::fs::read_to_string(key).unwrap();
    for line_break in [" ", "\\n"] {
        directory.write("key", &pem.replace('\n', line_break));
        for text in [
            call(&["reload"]),
            call(&["doctor"]),
            call(&["nodes", "--tls-cert", cert, "--tls-key", key]),
            run(&[&["node"], &strs(&flags)[..]].concat()).stderr,
        ] {
            assert_hides(&text, &pem);
            assert!(text.contains("line breaks"), "{text}");
        }
    }
    assert!(node.log().wait_for("line breaks"));
    assert_hides(&node.log().text(), &pem);
}

#[test]
fn secret_in_the_wrong_place_is_not_repeated() {
    let directory = TempDir::new();
    let api_key = ApiKeys::new().issue(&["web"]);
    let (_, private_key) = TestCa::new("ca").issue(&["localhost"]);
    let cluster_secret = secret();
    let own = directory.write("secret", &cluster_secret);

    let body = private_key
        .lines()
        .filter(|line| !line.starts_with('-'))
        .collect();
    let encoded = [&private_key, &cluster_secret].map(|secret| BASE64_STANDARD.encode(secret));
    let plain = [
        cluster_secret,
        api_key,
        private_key.replace('\n', " "),
        body,
    ];

    for secret in plain.into_iter().chain(encoded) {
        let refuse = |variables: &[(&str, &str)], arguments: &[&str]| {
            let mut process = Process::spawn_with(variables, arguments);
            let code = process.wait(WAIT_TIMEOUT).code();
            let text = process.output().text() + &process.log().text();
            assert_eq!(code, Some(2), "{text}");
            assert_hides(&text, &secret);
        };

        refuse(&[], &[&secret]);
        refuse(&[], &["node", &secret]);
        refuse(&[], &["copy", "--", &secret, "redis://127.0.0.1:1"]);
        for flag in [
            "cluster-secret",
            "cluster-secret-file",
            "api-keys-file",
            "tls-key",
            "config",
            "join",
            "log",
            "zone",
            "cluster",
        ] {
            refuse(&[], &["config", &format!("--{flag}={secret}")]);
        }
        for variable in ["SHOAL_CLUSTER_SECRET_FILE", "SHOAL_TLS_KEY", "SHOAL_SECRET"] {
            refuse(&[(variable, &secret)], &["config"]);
        }
        refuse(&[("SHOAL_KEY_FILE", &secret)], &["nodes"]);

        for text in [
            "$",
            "cluster-secret = $",
            "cluster-secret-file = '$'",
            "tls-key = ['$']",
            "insecure = '$'",
            "'$' = 1",
        ] {
            let file = directory.write("shoal.toml", &text.replace('$', &secret));
            refuse(&[], &["config", "--config", &file]);
        }
        let hash = format!("sha256:{}", "0".repeat(64));
        for text in [
            "$",
            "$ HASH read",
            "web $ read",
            "web HASH $",
            "web HASH read $",
        ] {
            let file = directory.write("keys", &text.replace("HASH", &hash).replace('$', &secret));
            refuse(
                &[],
                &[
                    "node",
                    "--cluster-secret-file",
                    &own,
                    "--api-keys-file",
                    &file,
                ],
            );
        }

        let mut help = Process::spawn_with(&[("SHOAL_TLS_KEY", &secret)], ["node", "--help"]);
        help.wait(WAIT_TIMEOUT);
        assert_hides(&help.output().text(), &secret);
    }
}

#[test]
fn api_keys_of_one_name_see_only_their_own_key_names() {
    let api_keys = ApiKeys::new();
    let [first, second] = ["a/", "b/"].map(|prefix| api_keys.issue(&["app", "--prefix", prefix]));
    let node = Node::start(
        "n1",
        &[&api_keys.flags()[..], &["--slow-log-threshold=0s"]].concat(),
    );
    assert!(poll(WAIT_TIMEOUT, || node.is_ready()));
    let login = |api_key| Client::login(node.address, api_key);

    let (mut events, mut news) = (login(&first), login(&second));
    events.query("SUBSCRIBE __keyevent@0__:set");
    news.query("SUBSCRIBE b/news");
    let [own, other] = ["a/key", "b/key"].map(|prefix| keys(prefix, 0..50));
    login(&second).set_all(&other, "v");
    login(&first).set_all(&own, "v");
    for _ in &own {
        let name = events.reply().array()[2].text().to_owned();
        assert!(own.contains(&name), "{name}");
    }

    login(&second).query("GET b/key:0");
    let slow_log = |api_key| format!("{:?}", login(api_key).query("SLOWLOG GET 100"));
    assert!(slow_log(&second).contains("b/key"));
    assert!(!slow_log(&first).contains("b/"), "{}", slow_log(&first));
}

#[test]
fn get_escapes_on_a_terminal_and_keeps_the_bytes_in_a_pipe() {
    const VALUE: &str = "a\x1b]0;title\x07\x1b[2Jb";
    if skip_if_missing(&[Tool("script")]) {
        return;
    }
    let cluster = Cluster::start(1);
    let address = cluster[1].address.to_string();
    Client::connect(cluster[1].address).set_up(&[format!("SET key {VALUE}")]);
    assert_eq!(run(&["get", "key", "--node", &address]).stdout, VALUE);

    let get = format!("{} get key --node {address}", binary());
    let shown = Command::new("script")
        .args(["--quiet", "--command", &get, "/dev/null"])
        .output();
    assert_eq!(
        String::from_utf8(shown.unwrap().stdout).unwrap().trim(),
        r"a\u{1b}]0;title\u{7}\u{1b}[2Jb"
    );
}
