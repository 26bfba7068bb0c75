//! A file or a setting means what it seems to, or is refused with its cause.

use std::fs;

use shoal_kit::files::{ApiKeys, TempDir, secret};
use shoal_kit::resp::{Client, Reply};

use crate::cluster::Cluster;
use crate::node::{Node, key_path};
use crate::ports::unused_address;
use crate::process::{WAIT_TIMEOUT, binary, poll, run};
use crate::settings::{config, setting};
use crate::tls::{TestCa, strs};

/// The ways in which editors, shells and templates save a text.
fn variants(text: &str) -> [Vec<u8>; 7] {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    [
        text.replace('\n', "\r\n").into(),
        text.replace('\n', "\r").into(),
        text.trim_end().into(),
        format!("\n  {}\n", text.replace('\n', " \t\n  ")).into(),
        format!("\u{feff}{text}").into(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.into(),
    ]
}

#[test]
fn every_file_works_with_other_line_ends_spaces_and_a_byte_order_mark() {
    let directory = TempDir::new();
    let (ca, other_ca) = (TestCa::new("ca"), TestCa::new("other"));
    let mut flags = ca.write_node_files(&directory);
    directory.write("ca", &(ca.pem.clone() + &other_ca.pem));
    let keys = directory.write("keys", "");
    let issued = run(&["key", "web", "--rights=read,write,operate", "--file", &keys]).stdout;
    let api_key = directory.write("api-key", &format!("{issued}\n"));
    flags.extend([
        "--api-keys-file".into(),
        keys,
        "--cluster-secret-file".into(),
        directory.write("secret", &format!("{}\n", secret())),
        "--config".into(),
        directory.write("config", "copies = 3\nzone = \"east\"\n"),
    ]);

    let names = ["cert", "key", "ca", "keys", "api-key", "secret", "config"];
    let files = names.map(|name| variants(&fs::read_to_string(directory.path(name)).unwrap()));
    for variant in 0..files[0].len() {
        for (name, variants) in names.iter().zip(&files) {
            fs::write(directory.path(name), &variants[variant]).unwrap();
        }

        let node = Node::start("n1", &strs(&flags));
        let (address, ca) = (node.address.to_string(), &flags[5]);
        let target = ["--node", &address, "--tls-ca", ca, "--key-file", &api_key];
        let [waited, status] =
            ["wait", "nodes"].map(|command| run(&[&[command], &target[..]].concat()));
        assert_eq!(waited.code, 0, "variant {variant}: {}", waited.stderr);
        assert!(
            status.stdout.contains("east"),
            "variant {variant}: {}",
            status.stdout
        );
    }
}

#[test]
fn password_file_and_json_body_may_have_a_byte_order_mark() {
    let (api_keys, directory) = (ApiKeys::new(), TempDir::new());
    let api_key = api_keys.issue(&["web"]);
    let node = Node::start("n1", &api_keys.flags());
    assert!(poll(WAIT_TIMEOUT, || node.is_ready()));

    let bearer = format!("Bearer {api_key}");
    let headers = [
        ("content-type", "application/json"),
        ("authorization", &bearer),
    ];
    node.request(
        "PUT",
        &key_path("key"),
        &headers,
        "\u{feff}{\"value\": \"v\"}".as_bytes(),
    )
    .expect(200);

    let password = directory.write("password", &format!("\u{feff}{api_key}\r\n"));
    let (source, target) = (format!("valkey://{}", node.address), directory.path("copy"));
    let copied = run(&[
        "copy",
        &source,
        target.to_str().unwrap(),
        "--source-key-file",
        &password,
    ]);
    assert_eq!(copied.code, 0, "{}", copied.stderr);
}

#[test]
fn comment_in_the_key_file_grants_nothing_and_other_words_are_refused() {
    let api_keys = ApiKeys::new();
    let api_key = api_keys.issue(&["web"]);
    let file = api_keys.flags()[1];
    let line = fs::read_to_string(file).unwrap();
    let set_rights = |rights| fs::write(file, line.replace("read,write", rights)).unwrap();

    for (rights, may_write_admin) in [
        ("read,write user:  # ask admin before a change", false),
        ("READ,Write", true),
    ] {
        set_rights(rights);
        let node = Node::start("n1", &api_keys.flags());
        assert!(poll(WAIT_TIMEOUT, || node.is_ready()));
        let mut client = Client::login(node.address, &api_key);
        assert_eq!(client.query("SET user:1 v").text(), "OK");
        assert_eq!(
            matches!(client.query("SET admin:1 v"), Reply::Text(_)),
            may_write_admin
        );
    }

    for (rights, cause) in [
        ("read # user:", "a comment"),
        ("read write", "a right"),
        ("read user:*", "a pattern"),
        ("read user:,session:", "a list"),
    ] {
        set_rights(rights);
        let refused = run(&[&["node"], &api_keys.flags()[..]].concat());
        assert!(
            refused.code == 2 && refused.stderr.contains(cause),
            "{}",
            refused.stderr
        );
    }
    for (prefix, cause) in [("user:*", "a pattern"), ("user:,session:", "a list")] {
        let refused = run(&["key", "web", "--prefix", prefix]);
        assert!(
            refused.code == 2 && refused.stderr.contains(cause),
            "{}",
            refused.stderr
        );
    }
}

#[test]
fn log_levels_of_redis_work_and_other_words_are_refused() {
    for level in ["notice", "VERBOSE"] {
        assert!(
            Node::start("n1", &["--log", level])
                .log()
                .wait_for("starting node")
        );
    }

    let directory = TempDir::new();
    let file = directory.write("shoal.toml", "log = \"warning\"\n");
    let cluster = Cluster::start_with(1, &["--config", &file]);
    directory.write("shoal.toml", "log = \"warnign\"\n");
    assert_eq!(
        run(&["reload", "--node", &cluster[1].address.to_string()]).code,
        1
    );
    assert!(cluster[1].log().wait_for("warnign"));
    assert!(cluster[1].log().with_message("starting node").is_empty());
}

#[test]
fn plain_forms_of_settings_are_accepted() {
    let directory = TempDir::new();
    let flags = [
        "--max-memory=1.5GiB",
        "--max-value-size=1mib",
        "--repair-delay=1m30s",
        "--request-timeout=1.5s",
        "--stop-delay=0",
        "--eviction-policy=ALLKEYS-LRU",
        "--log-format=JSON",
        "--join=localhost,http://localhost:8002",
    ];
    let printed = config(&[("SHOAL_ACCESS_LOG", "yes")], &flags);
    assert_eq!(setting(&printed, "access-log").0, "true");
    assert!(
        config(&[], &["--check", &directory.write("again.toml", &printed)]).contains("is valid")
    );

    let cluster = Cluster::start_with(1, &["--max-memory=0.25gib"]);
    assert_eq!(cluster[1].metric("shoal_store_max_bytes"), 240 << 20);
    let url = format!("http://{}", cluster[1].address);
    assert_eq!(run(&["nodes", "--node", &url]).code, 0);
    assert_eq!(run(&["config", "--max-memory=1G"]).code, 2);
}

#[test]
fn tilde_in_a_file_is_the_home_directory() {
    let home = TempDir::new();
    let file = home.write("shoal.toml", "data-dir = \"~/data\"\n");
    let variable = format!("HOME={}", home.path("").display());
    let command = ["env", "--chdir", &variable[5..], &variable, &binary()];
    let _node = Node::start_with_command(&command, "n1", unused_address(), &["--config", &file]);
    assert!(home.path("data").is_dir() && !home.path("~").exists());
}
