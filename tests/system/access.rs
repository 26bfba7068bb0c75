//! Access control: API keys and unauthenticated clients.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Instant;

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use serde_json::json;
use shoal_kit::files::ApiKeys;
use shoal_kit::resp::{Client, Reply};

use crate::cluster::Cluster;
use crate::files::{TempDir, secret};
use crate::http;
use crate::namespace::is_inside_of;
use crate::needs::Need::{Root, Tool};
use crate::needs::skip_if_missing;
use crate::node::Node;
use crate::ports::unused_address;
use crate::process::{Signal, WAIT_TIMEOUT, poll, run};

/// Runs `shoal key`. Returns the line to add to the key file, and the API key itself.
fn issue_key(arguments: &[&str]) -> (String, String) {
    let result = run(&[&["key"], arguments].concat());
    assert_eq!(result.code, 0, "{}", result.stderr);
    let key = result
        .stderr
        .trim()
        .rsplit(' ')
        .next()
        .expect("key should be valid")
        .to_string();
    (format!("{}\n", result.stdout), key)
}

fn bearer(key: &str) -> String {
    format!("Bearer {key}")
}

#[test]
fn basic_authentication_accepts_what_auth_accepts() {
    let api_keys = ApiKeys::new();
    let key = api_keys.issue(&["ci"]);
    let node = Node::start("n1", &api_keys.flags());
    assert!(poll(WAIT_TIMEOUT, || node.is_healthy()));

    let put = |user: &str, password: &str, other: (&str, &str)| {
        let basic = format!("Basic {}", BASE64.encode(format!("{user}:{password}")));
        let headers = [("authorization", &*basic), other];
        node.request("PUT", "/api/v1/cache/a", &headers, b"").status
    };
    for (user, password, status) in [
        ("ci", &*key, 204),
        ("default", &key, 204),
        ("", &key, 204),
        ("other", &key, 401),
        ("ci", "wrong", 401),
    ] {
        assert_eq!(put(user, password, ("accept", "*/*")), status, "{user}");
        let mut client = Client::connect(node.address);
        client.send(&shoal_kit::resp::encode(&["AUTH", user, password]));
        assert_eq!(matches!(client.reply(), Reply::Error(_)), status == 401);
    }

    // A browser adds the credentials that it remembers to the requests of any page.
    assert_eq!(put("ci", &key, ("sec-fetch-site", "cross-site")), 403);
    assert_eq!(put("proxy", "its own", ("x-api-key", &key)), 204);
}

#[test]
fn api_key_with_prefixes_lists_its_own_keys_in_both_protocols() {
    let api_keys = ApiKeys::new();
    let all = api_keys.issue(&["all"]);
    let app = api_keys.issue(&["app", "--prefix=app:a", "--prefix=app:b"]);
    let node = Node::start("n1", &api_keys.flags());
    assert!(poll(WAIT_TIMEOUT, || node.is_healthy()));
    Client::login(node.address, &all).query("MSET app:a1 v app:c1 v other v");

    let list = |prefix: &str| {
        let path = format!("/api/v1/keys?prefix={prefix}");
        node.request("GET", &path, &[("x-api-key", &app)], b"")
    };
    for prefix in ["", "app:", "app:a1"] {
        let scanned = Client::login(node.address, &app).scan(&format!("MATCH {prefix}*"));
        assert_eq!(scanned, ["app:a1"]);
        assert_eq!(list(prefix).expect(200)["keys"], json!(scanned));
    }
    list("app:c").expect_error(403, "forbidden");
}

#[test]
fn api_key_allows_only_granted_operations() {
    let dir = TempDir::new();
    let (flags, [admin, _]) = init(&dir);
    let flags = flags.each_ref().map(String::as_str);

    let add = |arguments: &[&str]| {
        let result = run(&[&["key", "--file", flags[3]], arguments].concat());
        assert_eq!(result.code, 0, "{}", result.stderr);
        result.stdout.trim().to_string()
    };
    let web = add(&["web"]);
    let report = add(&[
        "report", "--rights", "read", "--prefix", "sales/", "--prefix", "report/",
    ]);

    let file = fs::read_to_string(flags[3]).expect("file should be readable");
    assert!(
        !file.contains(
            web.rsplit('.')
                .next()
                .expect("key should have a secret part")
        ),
        "key file should not contain the plaintext key"
    );

    let result = run(&[
        "node",
        "--listen",
        "127.0.0.1:0",
        "--api-keys-file",
        flags[3],
    ]);
    assert!(
        result.code == 2 && result.stderr.contains("--cluster-secret-file"),
        "{}",
        result.stderr
    );

    let mut cluster = Cluster::start(0);
    cluster.adopt(Node::start("n1", &flags));
    let seed = cluster[1].address.to_string();
    cluster.adopt(Node::start(
        "n2",
        &[&flags[..], &["--join", &seed]].concat(),
    ));

    let members = || {
        cluster[1].request(
            "GET",
            "/admin/nodes",
            &[("authorization", &bearer(&admin))],
            b"",
        )
    };
    cluster.wait_until("n1 lists both members", WAIT_TIMEOUT, || {
        members().expect(200)["count"] == 2
    });
    cluster.wait_until("both nodes are ready", WAIT_TIMEOUT, || {
        (1..=2).all(|number| cluster[number].is_healthy())
    });

    let send = |method: &str, path: &str, key: &str, body: &[u8]| {
        cluster[1].request(method, path, &[("authorization", &bearer(key))], body)
    };
    for number in [1, 2] {
        let path = format!("/api/v1/cache/report%2F{number}");
        let response = cluster[number].request("PUT", &path, &[("x-api-key", &web)], b"value");
        assert_eq!(response.status, 204);
        assert_eq!(send("GET", &path, &report, b"").status, 200);
        assert!(
            send("PUT", &path, &report, b"x")
                .expect_error(403, "forbidden")
                .contains("is not allowed to write")
        );
        assert!(
            send("DELETE", &path, &report, b"")
                .expect_error(403, "forbidden")
                .contains("is not allowed to write")
        );
    }

    let outside_prefix =
        send("GET", "/api/v1/cache/page%2F1", &report, b"").expect_error(403, "forbidden");
    assert!(
        outside_prefix.contains("\"sales/\" or \"report/\""),
        "{outside_prefix}"
    );
    assert_eq!(
        send("HEAD", "/api/v1/cache/page%2F1", &report, b"").status,
        403
    );
    assert_eq!(send("GET", "/api/v1/stats", &report, b"").status, 200);

    // Each operation in a batch is authorized separately.
    let operations = json!({"operations": [
        {"op": "get", "key": "report/1"}, {"op": "get", "key": "page/1"}, {"op": "put", "key": "report/1", "value": "x"},
        {"op": "delete", "key": "report/1"},
    ]});
    let response = send(
        "POST",
        "/api/v1/batch",
        &report,
        operations.to_string().as_bytes(),
    )
    .expect(200);
    let statuses: Vec<_> = response["results"]
        .as_array()
        .expect("results should be an array")
        .iter()
        .map(|result| &result["status"])
        .collect();
    assert_eq!(statuses, [200, 403, 403, 403], "{response}");

    for path in [
        "/api/v1/cache/report%2F1",
        "/api/v1/stats",
        "/api/v1/batch",
        "/api/v1/nothing",
        "/nothing",
    ] {
        let response = cluster[1].request("GET", path, &[], b"");
        response.expect_error(401, "unauthorized");
        assert_eq!(
            response.header("www-authenticate"),
            Some(r#"Basic realm="shoal", Bearer"#)
        );
    }

    let last = if web.ends_with('A') { 'B' } else { 'A' };
    let unknown = format!("{}{last}", &web[..web.len() - 1]);
    let hash = file
        .split(' ')
        .nth(1)
        .expect("key file should contain a hash");
    for wrong in [
        "",
        "web",
        "web.",
        hash,
        &unknown,
        &web.replace("web.", "report."),
    ] {
        send("GET", "/api/v1/cache/report%2F1", wrong, b"").expect_error(401, "unauthorized");
    }

    for other in [format!("Basic {web}"), web.clone()] {
        let response = cluster[1].request(
            "GET",
            "/api/v1/cache/report%2F1",
            &[("authorization", &other)],
            b"",
        );
        response.expect_error(401, "unauthorized");
    }

    assert_eq!(cluster[1].get("/api/v1/health").status, 200);
    for path in [
        "/admin/nodes",
        "/admin/clients",
        "/admin/findings",
        "/admin/history",
        "/metrics",
    ] {
        cluster[1].get(path).expect_error(401, "unauthorized");
        assert!(
            send("GET", path, &web, b"")
                .expect_error(403, "forbidden")
                .contains("\"web\" is not allowed to ")
        );
    }
}

#[test]
fn sighup_reloads_api_keys_unless_file_is_invalid() {
    let dir = TempDir::new();
    let (old_line, old) = issue_key(&["old"]);
    let (new_line, new) = issue_key(&["new"]);
    let file = dir.write("keys", &old_line);
    let cluster_secret = dir.write("secret", &secret());
    let flags = [
        "--api-keys-file",
        &file,
        "--cluster-secret-file",
        &cluster_secret,
    ];

    let mut cluster = Cluster::start(0);
    cluster.adopt(Node::start("n1", &flags));
    cluster.wait_until("the node is ready", WAIT_TIMEOUT, || {
        cluster[1].is_healthy()
    });

    let status = |cluster: &Cluster, key: &str| {
        cluster[1]
            .request("GET", "/api/v1/stats", &[("x-api-key", key)], b"")
            .status
    };
    assert_eq!([status(&cluster, &old), status(&cluster, &new)], [200, 401]);

    dir.write("keys", &format!("{new_line}and something else"));
    cluster.node(1).process().signal(Signal::HUP);
    cluster.wait_until("the node logs the failed reload", WAIT_TIMEOUT, || {
        cluster[1].log().text().contains("reload failed")
    });
    assert!(
        cluster[1].log().wait_for("line 2: "),
        "{}",
        cluster[1].log().tail(3)
    );
    assert_eq!([status(&cluster, &old), status(&cluster, &new)], [200, 401]);

    dir.write("keys", &new_line);
    cluster.node(1).process().signal(Signal::HUP);
    cluster.wait_until("the new API key is accepted", WAIT_TIMEOUT, || {
        status(&cluster, &new) == 200
    });
    assert_eq!(status(&cluster, &old), 401);

    dir.set_mode("keys", 0o666);
    let result = run(&[&["node", "--listen", "127.0.0.1:0"], &flags[..]].concat());
    assert!(
        result.code == 2 && result.stderr.contains("chmod 600"),
        "{}",
        result.stderr
    );
}

/// Runs `shoal init` in `dir`. Returns `(flags, keys)`. The flags make a node use the generated
/// files. The keys are the admin API key and the metrics API key.
fn init(dir: &TempDir) -> ([String; 4], [String; 2]) {
    let access = dir.path("access");
    let path = |name: &str| access.join(name).display().to_string();
    let result = run(&["init", &access.display().to_string()]);
    assert!(
        result.code == 0 && result.stdout.contains("metrics-key"),
        "{}",
        result.stderr
    );
    let flags = [
        "--cluster-secret-file",
        &path("cluster-secret"),
        "--api-keys-file",
        &path("api-keys"),
    ];
    let keys = ["admin-key", "metrics-key"].map(|name| {
        fs::read_to_string(path(name))
            .expect("key should be valid")
            .trim()
            .into()
    });
    (flags.map(str::to_string), keys)
}

#[test]
fn init_is_idempotent_and_creates_scoped_keys() {
    let dir = TempDir::new();
    let (flags, [admin, metrics]) = init(&dir);
    let node = Node::start("n1", &flags.each_ref().map(String::as_str));
    let send = |method: &str, path: &str, key: &str| {
        node.request(method, path, &[("authorization", &bearer(key))], b"")
    };

    for path in [
        "/admin/cluster",
        "/admin/nodes",
        "/admin/metrics",
        "/metrics",
        "/admin/locate/a",
    ] {
        node.get(path).expect_error(401, "unauthorized");
        send("GET", path, "something-else-entirely").expect_error(401, "unauthorized");
        assert_eq!(send("GET", path, &admin).status, 200, "{path}");
        let is_metrics = path.ends_with("metrics");
        assert_eq!(
            send("GET", path, &metrics).status,
            if is_metrics { 200 } else { 403 },
            "{path}"
        );
    }

    send("GET", "/api/v1/cache/a", &metrics).expect_error(403, "forbidden");
    send("POST", "/admin/cluster/rebalance", &metrics).expect_error(403, "forbidden");
    assert_eq!(send("POST", "/admin/cluster/rebalance", &admin).status, 200);
    assert_eq!(send("PUT", "/api/v1/cache/a", &admin).status, 204);

    let log = node.log();
    log.only("request rejected: missing or invalid credentials");
    let entry = log.only("admin request completed");
    assert!(
        entry["target"] == "/admin/cluster/rebalance" && entry["status"] == 200,
        "{entry}"
    );
    assert!(
        entry["peer"]
            .as_str()
            .is_some_and(|peer| peer.starts_with("127.0.0.1:")),
        "{entry}"
    );
    assert_eq!(entry["key"], "admin");

    let nodes = ["nodes", "--node", &node.address.to_string()];
    assert_eq!(run(&nodes).code, 1);
    let file = dir.path("access/admin-key").display().to_string();
    let result = run(&[&nodes[..], &["--key-file", &file]].concat());
    assert!(
        result.code == 0 && result.stdout.contains("n1"),
        "{} {}",
        result.stdout,
        result.stderr
    );
    let result = run(&[&nodes[..], &["--key-file", &dir.write("short", "1234")]].concat());
    assert!(
        result.code == 2 && result.stderr.contains("at least 20"),
        "{}",
        result.stderr
    );

    // Simulate an interrupted `shoal init` by deleting one of its files. Rerunning the command
    // should create the missing file and keep the others.
    let read = |name: &str| {
        fs::read_to_string(dir.path("access").join(name)).expect("file should be readable")
    };
    let keys = read("api-keys");
    fs::remove_file(dir.path("access/cluster-secret")).expect("file should exist");
    assert_eq!(init(&dir).1, [admin, metrics]);
    let secret = read("cluster-secret");
    let result = run(&["init", &dir.path("access").display().to_string()]);
    assert!(
        result.code == 0 && result.stdout.contains("nothing was changed"),
        "{}",
        result.stdout
    );
    assert_eq!([read("api-keys"), read("cluster-secret")], [keys, secret]);
}

#[test]
fn token_is_not_constant_and_is_no_redis_password() {
    let dir = TempDir::new();
    let (flags, [admin, _]) = init(&dir);
    let node = Node::start("n1", &flags.each_ref().map(String::as_str));
    let send = |method, path, key: &str| {
        node.request(method, path, &[("authorization", &bearer(key))], b"")
    };
    let issue = || {
        send("POST", "/admin/token", &admin).expect(200)["token"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let token = issue();
    send("GET", "/admin/nodes", &token).expect(200);
    send("GET", "/api/v1/stats", &token).expect(200);
    let reply = Client::connect(node.address).query(&format!("AUTH {token}"));
    assert!(
        matches!(&reply, Reply::Error(error) if error.starts_with("WRONGPASS")),
        "{reply:?}"
    );
    assert!(poll(WAIT_TIMEOUT, || issue() != token));
}

#[test]
fn node_without_api_keys_serves_only_local_clients() {
    // The test host may have only a loopback address, so run in a network namespace with two
    // non-loopback addresses.
    let setup = "ip link set lo up && ip addr add 192.0.2.1/32 dev lo && ip addr add 192.0.2.2/32 dev lo && exec \"$@\"";
    let name = "access::node_without_api_keys_serves_only_local_clients";
    // This test must run as root. Otherwise, `/` appears to belong to `nobody` inside the
    // namespace, and the node rejects a secret file if another user owns one of its parent
    // directories.
    if skip_if_missing(&[Root, Tool("ip")])
        || !is_inside_of(name, &["--map-root-user", "--net"], setup)
    {
        return;
    }

    let dir = TempDir::new();
    let cluster_secret = dir.write("secret", &secret());
    let secret_flags = ["--cluster-secret-file", &cluster_secret];
    let start = |host: u8, port: u16, flags: &[&str]| {
        let (listen, advertised) = (
            ([0, 0, 0, 0], port).into(),
            format!("192.0.2.{host}:{port}"),
        );
        let mut node = Node::start_at(
            &format!("n{port}"),
            listen,
            &[flags, &["--advertise", &advertised]].concat(),
        );
        node.address.set_ip([192, 0, 2, host].into());
        node
    };

    let calls = [
        ("GET", "/api/v1/cache/a"),
        ("PUT", "/api/v1/cache/a"),
        ("GET", "/api/v1/keys"),
        ("GET", "/api/v1/stats"),
        ("GET", "/api/v1/ring"),
        ("GET", "/admin/nodes"),
        ("POST", "/admin/cluster/rebalance"),
        ("GET", "/metrics"),
    ];

    let mut cluster = Cluster::start(0);
    cluster.adopt(start(1, 8001, &secret_flags));
    cluster.adopt(start(
        2,
        8002,
        &[&secret_flags[..], &["--join", "192.0.2.1:8001"]].concat(),
    ));
    cluster.wait_until("n1 sees the second node", WAIT_TIMEOUT, || {
        cluster[1].log().wait_for("n8002")
    });

    let local: SocketAddr = ([127, 0, 0, 1], 8001).into();
    for (method, path) in calls {
        let message = cluster[1]
            .request(method, path, &[], b"")
            .expect_error(403, "no_keys");
        assert!(
            message.contains("shoal key NAME") && message.contains("--api-keys-file"),
            "{message}"
        );

        // A local request with a proxy header is rejected, because it may have come from a remote
        // client.
        for header in ["forwarded", "via", "x-forwarded-for", "x-real-ip"] {
            let proxied = http::request(local, method, path, &[(header, "198.51.100.7")], b"");
            proxied
                .expect("node should respond")
                .expect_error(403, "no_keys");
        }
    }
    assert_eq!(cluster[1].get("/livez").status, 200);

    // The CLI connects to the local node, which forwards requests to the remote node. The CLI can
    // therefore access keys on both nodes, even though the remote node would reject a direct
    // request.
    assert_eq!(run(&["wait", "--healthy", "2"]).code, 0);
    for key in ["a", "b", "c", "d", "e", "f"] {
        let result = run(&["put", key, "value"]);
        assert_eq!(
            (result.code, run(&["get", key]).stdout),
            (0, "value".into()),
            "{}",
            result.stderr
        );
    }

    let result = run(&[
        "bench",
        "--duration",
        "1s",
        "--warm-up",
        "0s",
        "--keys",
        "50",
    ]);
    assert!(
        result.code == 0 && result.stdout.contains("\nerrors           0"),
        "{} {}",
        result.stdout,
        result.stderr
    );

    let result = run(&["get", "a", "--node", "192.0.2.1:8001"]);
    assert!(
        result.code == 1 && result.stderr.contains("shoal key NAME"),
        "{}",
        result.stderr
    );

    let clients = start(
        1,
        8003,
        &[&secret_flags[..], &["--anonymous-clients"]].concat(),
    );
    let insecure = start(1, 8004, &["--insecure"]);
    for (method, path) in calls {
        assert!(
            insecure.request(method, path, &[], b"").status < 300 || path.ends_with("/a"),
            "{path}"
        );
        let response = clients.request(method, path, &[], b"");
        let is_for_operators = !path.starts_with("/api/");
        assert_eq!(
            response.status == 403,
            is_for_operators,
            "{path}: {}",
            response.status
        );
    }
    assert!(clients.log().wait_for("--anonymous-clients") && insecure.log().wait_for("--insecure"));

    // Health probes are unauthenticated, so responses to remote probes must not reveal cluster
    // addresses.
    let unjoined = start(1, 8006, &["--insecure", "--join", "192.0.2.9:1"]);
    for path in ["/readyz", "/api/v1/health"] {
        let response = unjoined.get(path);
        assert!(
            response.status == 503 && !response.text().contains("192.0.2.9"),
            "{}",
            response.text()
        );
    }

    let keys = dir.write("keys", &issue_key(&["web"]).0);
    let result = run(&[
        "node",
        "--listen",
        ":8005",
        "--insecure",
        secret_flags[0],
        secret_flags[1],
        "--api-keys-file",
        &keys,
    ]);
    assert!(
        result.code == 2 && result.stderr.contains("cannot be combined with --insecure"),
        "{}",
        result.stderr
    );
}

#[test]
fn api_key_rotation_fails_no_request() {
    let dir = TempDir::new();
    let (old_line, old_key) = issue_key(&["app"]);
    let file = dir.write("keys", &old_line);
    let secret = dir.write("secret", &secret());
    let node = Node::start(
        "n1",
        &["--api-keys-file", &file, "--cluster-secret-file", &secret],
    );
    let is_accepted = |key: &str| {
        node.request("GET", "/api/v1/stats", &[("x-api-key", key)], b"")
            .status
            == 200
    };
    let mut old = Client::login(node.address, &old_key);
    assert_eq!(old.query("INCR requests").integer(), 1);

    let added = run(&["key", "app", "--file", &file]);
    assert_eq!(added.code, 0, "{}", added.stderr);
    let new_key = added.stdout.trim();
    node.signal(Signal::HUP);
    assert!(poll(WAIT_TIMEOUT, || is_accepted(new_key)));
    let mut new = Client::login(node.address, new_key);
    assert_eq!(new.query("INCR requests").integer(), 2);
    assert_eq!(old.query("INCR requests").integer(), 3);

    let both = fs::read_to_string(&file).expect("file should be readable");
    dir.write("keys", &both.replace(&old_line, ""));
    node.signal(Signal::HUP);
    assert!(poll(WAIT_TIMEOUT, || !is_accepted(&old_key)));
    assert!(
        matches!(old.query("INCR requests"), Reply::Error(error) if error.starts_with("NOAUTH"))
    );
    assert_eq!(new.query("INCR requests").integer(), 4);
}

#[test]
fn event_stream_closes_when_api_key_is_revoked() {
    let dir = TempDir::new();
    let [(old_line, old), (new_line, new)] =
        ["old", "new"].map(|name| issue_key(&[name, "--rights", "operate"]));
    let (file, secret) = (dir.write("keys", &old_line), dir.write("secret", &secret()));
    let flags = ["--api-keys-file", &file, "--cluster-secret-file", &secret];
    let mut cluster = Cluster::start(0);
    cluster.adopt(Node::start("n1", &flags));

    let mut stream = http::connect(cluster[1].address).expect("connect should succeed");
    let request = format!(
        "GET /admin/events HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {old}\r\n\r\n"
    );
    stream
        .write_all(request.as_bytes())
        .expect("write should succeed");

    let mut read_until = |end: &str| {
        let (mut seen, started) = (Vec::new(), Instant::now());
        while !String::from_utf8_lossy(&seen).contains(end) {
            let mut buffer = [0; 4096];
            let bytes = stream.read(&mut buffer).expect("connection should be open");
            assert!(
                bytes > 0 && started.elapsed() < WAIT_TIMEOUT,
                "{}",
                String::from_utf8_lossy(&seen)
            );
            seen.extend_from_slice(&buffer[..bytes]);
        }
        String::from_utf8_lossy(&seen).into_owned()
    };
    read_until("event: snapshot");

    dir.write("keys", &new_line);
    cluster.node(1).process().signal(Signal::HUP);
    let admin = |key: &str| {
        cluster[1]
            .request(
                "GET",
                "/admin/nodes",
                &[("authorization", &bearer(key))],
                b"",
            )
            .status
    };
    cluster.wait_until("the new API key is accepted", WAIT_TIMEOUT, || {
        admin(&new) == 200
    });
    assert_eq!(admin(&old), 401);

    let seed = cluster[1].address.to_string();
    let _second = Node::start("n2", &["--join", &seed, flags[2], flags[3]]);
    let rest = read_until("0\r\n\r\n");
    assert!(!rest.contains("n2"), "{rest}");
}

#[test]
fn cross_site_requests_are_rejected_unless_authenticated() {
    let dir = TempDir::new();
    let open = Node::start("n1", &[]);
    let own = format!("http://{}", open.address);

    let calls = [
        ("PUT", "/api/v1/cache/a"),
        ("GET", "/api/v1/cache/a"),
        ("POST", "/admin/cluster/rebalance"),
        ("POST", "/admin/cluster/force"),
        ("POST", "/admin/cluster/leave"),
        ("POST", "/admin/reload"),
        ("POST", "/internal/cluster/leave"),
        ("GET", "/metrics"),
        ("GET", "/nothing"),
    ];

    for (method, path) in calls {
        for header in [
            ("origin", "http://evil.example"),
            ("origin", "null"),
            ("origin", "http://127.0.0.1:1"),
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-site", "same-site"),
        ] {
            let response = open.request(method, path, &[header], b"v");
            assert!(
                response
                    .expect_error(403, "forbidden")
                    .contains("cross-site"),
                "{method} {path}"
            );
        }
    }
    assert_eq!(open.value("a"), None);

    for header in [
        ("origin", &*own),
        ("sec-fetch-site", "same-origin"),
        ("sec-fetch-site", "none"),
    ] {
        assert_eq!(
            open.request("PUT", "/api/v1/cache/a", &[header], b"v")
                .status,
            204,
            "{header:?}"
        );
    }

    assert_eq!(
        open.request("GET", "/api/v1/health", &[("origin", "null")], b"")
            .status,
        200
    );

    // A cross-origin request is allowed if it has a valid API key, because a malicious web page
    // does not know the API key.
    let (flags, [admin, _]) = init(&dir);
    let secured = Node::start("n2", &flags.each_ref().map(String::as_str));
    let headers = [
        ("origin", "http://dashboard.example"),
        ("authorization", &bearer(&admin)),
    ];
    assert_eq!(
        secured.request("GET", "/admin/nodes", &headers, b"").status,
        200
    );
}

#[test]
fn dns_rebinding_is_rejected_on_unauthenticated_nodes() {
    let mut cluster = Cluster::start_with(1, &["--allow-host", "cache.example,balancer"]);
    let (to, port) = (cluster[1].address, cluster[1].address.port());
    let send = |to: SocketAddr, method: &str, path: &str, host: &str, extra_headers: &str| {
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: {host}\r\nsec-fetch-site: same-origin\r\n{extra_headers}connection: close\r\n\
             content-length: 0\r\n\r\n"
        );
        http::exchange(to, request.as_bytes()).expect("node should respond")
    };

    let evil = format!("evil.example:{port}");
    for (method, path) in [
        ("PUT", "/api/v1/cache/a"),
        ("GET", "/api/v1/cache/a"),
        ("GET", "/internal/cache/a"),
        ("POST", "/api/v1/batch"),
        ("GET", "/api/v1/stats"),
        ("GET", "/admin/nodes"),
        ("GET", "/metrics"),
        ("POST", "/internal/cluster/leave"),
        ("GET", "/nothing"),
    ] {
        for host in [
            &*evil,
            "evil.example",
            "",
            "localhost.evil.example",
            "localhost.",
            "127.0.0.1.evil.example",
        ] {
            let message = send(to, method, path, host, "").expect_error(403, "forbidden");
            let names = [
                "an IP address or an allowed name (localhost, cache.example, balancer)",
                "--allow-host",
            ];
            assert!(
                names.iter().all(|name| message.contains(name)),
                "{host}: {message}"
            );
        }

        // If the request target is an absolute URI, its host takes precedence over the `Host`
        // header.
        let absolute = format!("http://{evil}{path}");
        send(to, method, &absolute, "localhost", "").expect_error(403, "forbidden");
    }

    assert!(
        cluster.node(1).process().exit_status().is_none(),
        "the leave request should have been rejected"
    );
    assert_eq!(cluster[1].value("a"), None);

    for host in [
        &*format!("127.0.0.1:{port}"),
        "127.0.0.1",
        "192.0.2.1:80",
        "[::1]:8001",
        "LOCALHOST:1",
        "cache.example",
        "Balancer:443",
    ] {
        assert_eq!(
            send(to, "PUT", "/api/v1/cache/b", host, "").status,
            204,
            "{host}"
        );
        assert_eq!(
            send(to, "GET", "/admin/nodes", host, "").status,
            200,
            "{host}"
        );
    }

    assert_eq!(
        send(
            to,
            "GET",
            "http://balancer/api/v1/stats",
            "evil.example",
            ""
        )
        .status,
        200
    );
    // The health check accepts any `Host`.
    assert_eq!(
        send(to, "GET", "/api/v1/health", "evil.example", "").status,
        200
    );

    // Authenticated requests may use any `Host`, and the node's advertised host name is always
    // allowed.
    let dir = TempDir::new();
    let (flags, [admin, _]) = init(&dir);
    let secured = Node::start("n2", &flags.each_ref().map(String::as_str));
    let auth_header = format!("authorization: Bearer {admin}\r\n");
    for path in ["/admin/nodes", "/api/v1/stats"] {
        assert_eq!(
            send(
                secured.address,
                "GET",
                path,
                "dashboard.example",
                &auth_header
            )
            .status,
            200
        );
    }

    let listen = unused_address();
    let advertised = format!("localhost:{}", listen.port());
    let named = Node::start_at("n3", listen, &["--advertise", &advertised]);
    assert_eq!(
        send(named.address, "GET", "/api/v1/stats", &advertised, "").status,
        200
    );
}

#[test]
fn cli_never_reveals_its_api_key() {
    let dir = TempDir::new();
    let (_, [admin, _]) = init(&dir);
    let key_file = dir.path("access/admin-key").display().to_string();
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind should succeed");
    let address = listener
        .local_addr()
        .expect("listener should have an address")
        .to_string();

    let impostor = std::thread::spawn(move || {
        let mut connection = listener.accept().expect("connect should succeed").0;
        let receive = |stream: &mut TcpStream| {
            let mut request = vec![0; 4096];
            let bytes = stream
                .read(&mut request)
                .expect("client should send a request");
            String::from_utf8_lossy(&request[..bytes]).into_owned()
        };

        // The CLI requests the node ID before it sends the actual request.
        let first_request = receive(&mut connection);
        let name = "HTTP/1.1 200 OK\r\ncontent-length: 16\r\n\r\n{\"node_id\":\"n1\"}";
        connection
            .write_all(name.as_bytes())
            .expect("write should succeed");
        first_request + &receive(&mut connection)
    });

    assert_ne!(
        run(&["nodes", "--node", &address, "--key-file", &key_file]).code,
        0
    );
    let request = impostor.join().expect("thread should not panic");
    assert!(
        request.to_lowercase().contains("shoal-key ") && !request.contains(&admin),
        "{request}"
    );

    // If the user passes an API key instead of a file path, the error must not reveal the key.
    for arguments in [
        ["nodes", "--key-file", &admin],
        ["node", "--api-keys-file", &admin],
    ] {
        let result = run(&arguments);
        assert!(
            result.code == 2 && !result.stderr.contains(&admin),
            "{}",
            result.stderr
        );
    }
}
