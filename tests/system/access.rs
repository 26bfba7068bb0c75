//! Whom a node serves: API keys, and callers without one.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Instant;

use serde_json::json;

use crate::cluster::Cluster;
use crate::files::{Folder, secret};
use crate::http;
use crate::namespace::is_inside_of;
use crate::needs::Need::{Root, Tool};
use crate::needs::lacks;
use crate::node::Node;
use crate::process::{PATIENCE, Signal, run};

/// A client's line for the file, and what it has to show.
fn issue(arguments: &[&str]) -> (String, String) {
    let ended = run(&[&["key"], arguments].concat());
    assert_eq!(ended.code, 0, "{}", ended.errors);
    let shown = ended.errors.trim().rsplit(' ').next().expect("a key").to_string();
    (format!("{}\n", ended.output), shown)
}

fn bearer(shown: &str) -> String {
    format!("Bearer {shown}")
}

#[test]
fn a_client_does_what_its_key_grants_and_nothing_else() {
    let folder = Folder::new();
    let (flags, [admin, _]) = init(&folder);
    let flags = flags.each_ref().map(String::as_str);
    let add = |arguments: &[&str]| {
        let ended = run(&[&["key", "--file", flags[3]], arguments].concat());
        assert_eq!(ended.code, 0, "{}", ended.errors);
        ended.output.trim().to_string()
    };
    let web = add(&["web"]);
    let report = add(&["report", "--rights", "read", "--prefix", "sales/", "--prefix", "report/"]);
    let file = fs::read_to_string(flags[3]).expect("a file");
    assert!(!file.contains(web.rsplit('.').next().expect("its end")), "the file holds no key");
    let ended = run(&["key", "web", "--file", flags[3]]);
    assert!(ended.code == 2 && ended.errors.contains("web is there twice"), "{}", ended.errors);
    assert_eq!(fs::read_to_string(flags[3]).expect("a file"), file);
    let ended = run(&["node", "--listen", "127.0.0.1:0", "--api-keys-file", flags[3]]);
    assert!(ended.code == 2 && ended.errors.contains("--cluster-secret-file"), "{}", ended.errors);
    let mut cluster = Cluster::start(0);
    cluster.admit(Node::start("n1", &flags));
    let seed = cluster[1].address.to_string();
    cluster.admit(Node::start("n2", &[&flags[..], &["--join", &seed]].concat()));
    let members = || cluster[1].request("GET", "/admin/nodes", &[("authorization", &bearer(&admin))], b"");
    cluster.wait_until("both know both", PATIENCE, || members().expect(200)["count"] == 2);
    cluster.wait_until("both serve", PATIENCE, || (1..=2).all(|number| cluster[number].is_healthy()));
    let ask = |method: &str, path: &str, shown: &str, body: &[u8]| {
        cluster[1].request(method, path, &[("authorization", &bearer(shown))], body)
    };
    for number in [1, 2] {
        let path = format!("/api/v1/cache/report%2F{number}");
        let answer = cluster[number].request("PUT", &path, &[("x-api-key", &web)], b"value");
        assert_eq!(answer.status, 204);
        assert_eq!(ask("GET", &path, &report, b"").status, 200);
        assert!(ask("PUT", &path, &report, b"x").expect_error(403, "forbidden").contains("may not write"));
        assert!(ask("DELETE", &path, &report, b"").expect_error(403, "forbidden").contains("may not write"));
    }
    let elsewhere = ask("GET", "/api/v1/cache/page%2F1", &report, b"").expect_error(403, "forbidden");
    assert!(elsewhere.contains("\"sales/\" or \"report/\""), "{elsewhere}");
    assert_eq!(ask("HEAD", "/api/v1/cache/page%2F1", &report, b"").status, 403);
    assert_eq!(ask("GET", "/api/v1/stats", &report, b"").status, 200);

    // A batch is judged operation by operation.
    let operations = json!({"operations": [
        {"op": "get", "key": "report/1"}, {"op": "get", "key": "page/1"}, {"op": "put", "key": "report/1", "value": "x"},
        {"op": "delete", "key": "report/1"},
    ]});
    let answer = ask("POST", "/api/v1/batch", &report, operations.to_string().as_bytes()).expect(200);
    let statuses: Vec<_> =
        answer["results"].as_array().expect("results").iter().map(|one| &one["status"]).collect();
    assert_eq!(statuses, [200, 403, 403, 403], "{answer}");

    for path in ["/api/v1/cache/report%2F1", "/api/v1/stats", "/api/v1/batch", "/api/v1/nothing", "/nothing"]
    {
        let answer = cluster[1].request("GET", path, &[], b"");
        answer.expect_error(401, "unauthorized");
        assert_eq!(answer.header("www-authenticate"), Some("Bearer"));
    }
    let last = if web.ends_with('A') { 'B' } else { 'A' };
    let unknown = format!("{}{last}", &web[..web.len() - 1]);
    let hash = file.split(' ').nth(1).expect("a hash");
    for wrong in ["", "web", "web.", hash, &unknown, &web.replace("web.", "report.")] {
        ask("GET", "/api/v1/cache/report%2F1", wrong, b"").expect_error(401, "unauthorized");
    }
    for other in [format!("Basic {web}"), web.clone()] {
        let answer = cluster[1].request("GET", "/api/v1/cache/report%2F1", &[("authorization", &other)], b"");
        answer.expect_error(401, "unauthorized");
    }
    assert_eq!(cluster[1].get("/api/v1/health").status, 200);
    for path in ["/admin/nodes", "/metrics"] {
        cluster[1].get(path).expect_error(401, "unauthorized");
        assert!(ask("GET", path, &web, b"").expect_error(403, "forbidden").contains("\"web\" may not "));
    }
}

#[test]
fn keys_are_read_again_when_told_and_not_when_they_are_unusable() {
    let folder = Folder::new();
    let (old_line, old) = issue(&["old"]);
    let (new_line, new) = issue(&["new"]);
    let file = folder.write("keys", &old_line);
    let cluster_secret = folder.write("secret", &secret());
    let flags = ["--api-keys-file", &file, "--cluster-secret-file", &cluster_secret];
    let mut cluster = Cluster::start(0);
    cluster.admit(Node::start("n1", &flags));
    cluster.wait_until("it serves", PATIENCE, || cluster[1].is_healthy());
    let status = |cluster: &Cluster, shown: &str| {
        cluster[1].request("GET", "/api/v1/stats", &[("x-api-key", shown)], b"").status
    };
    assert_eq!([status(&cluster, &old), status(&cluster, &new)], [200, 401]);
    folder.write("keys", &format!("{new_line}and something else"));
    cluster.node(1).process().signal(Signal::HUP);
    cluster.wait_until("it complains", PATIENCE, || cluster[1].log().text().contains("nothing was changed"));
    assert!(cluster[1].log().says("line 2: "), "{}", cluster[1].log().tail(3));
    assert_eq!([status(&cluster, &old), status(&cluster, &new)], [200, 401]);
    folder.write("keys", &new_line);
    cluster.node(1).process().signal(Signal::HUP);
    cluster.wait_until("the new key is known", PATIENCE, || status(&cluster, &new) == 200);
    assert_eq!(status(&cluster, &old), 401);
    folder.set_mode("keys", 0o666);
    let ended = run(&[&["node", "--listen", "127.0.0.1:0"], &flags[..]].concat());
    assert!(ended.code == 2 && ended.errors.contains("chmod 600"), "{}", ended.errors);
}

/// The flags of a node with the files that `shoal init` makes in this folder, and the keys for operators and for Prometheus.
fn init(folder: &Folder) -> ([String; 4], [String; 2]) {
    let access = folder.path("access");
    let path = |name: &str| access.join(name).display().to_string();
    let ended = run(&["init", &access.display().to_string()]);
    assert!(ended.code == 0 && ended.output.contains("metrics-key"), "{}", ended.errors);
    let flags = ["--cluster-secret-file", &path("cluster-secret"), "--api-keys-file", &path("api-keys")];
    let keys =
        ["admin-key", "metrics-key"].map(|name| fs::read_to_string(path(name)).expect("a key").trim().into());
    (flags.map(str::to_string), keys)
}

#[test]
fn the_files_of_a_new_cluster_are_made_once_and_let_each_in_for_what_it_is() {
    let folder = Folder::new();
    let (flags, [admin, metrics]) = init(&folder);
    let node = Node::start("n1", &flags.each_ref().map(String::as_str));
    let ask = |method: &str, path: &str, key: &str| {
        node.request(method, path, &[("authorization", &bearer(key))], b"")
    };
    for path in ["/admin/cluster", "/admin/nodes", "/admin/metrics", "/metrics", "/admin/locate/a"] {
        node.get(path).expect_error(401, "unauthorized");
        ask("GET", path, "something-else-entirely").expect_error(401, "unauthorized");
        assert_eq!(ask("GET", path, &admin).status, 200, "{path}");
        let is_figures = path.ends_with("metrics");
        assert_eq!(ask("GET", path, &metrics).status, if is_figures { 200 } else { 403 }, "{path}");
    }
    ask("GET", "/api/v1/cache/a", &metrics).expect_error(403, "forbidden");
    ask("POST", "/admin/cluster/rebalance", &metrics).expect_error(403, "forbidden");
    assert_eq!(ask("POST", "/admin/cluster/rebalance", &admin).status, 200);
    assert_eq!(ask("PUT", "/api/v1/cache/a", &admin).status, 204);
    let log = node.log();
    log.only(
        "refused a request without a right credential; more of these are counted, not logged, for a minute",
    );
    let done = log.only("an operator's request was answered");
    assert!(done["target"] == "/admin/cluster/rebalance" && done["status"] == 200, "{done}");
    assert!(done["peer"].as_str().is_some_and(|peer| peer.starts_with("127.0.0.1:")), "{done}");
    assert_eq!(done["key"], "admin");

    let nodes = ["nodes", "--node", &node.address.to_string()];
    assert_eq!(run(&nodes).code, 1);
    let file = folder.path("access/admin-key").display().to_string();
    let ended = run(&[&nodes[..], &["--key-file", &file]].concat());
    assert!(ended.code == 0 && ended.output.contains("n1"), "{} {}", ended.output, ended.errors);
    let ended = run(&[&nodes[..], &["--key-file", &folder.write("short", "1234")]].concat());
    assert!(ended.code == 2 && ended.errors.contains("at least 20"), "{}", ended.errors);

    // What is there stays, and what an interrupted run has not made is made.
    let read = |name: &str| fs::read_to_string(folder.path("access").join(name)).expect("a file");
    let keys = read("api-keys");
    fs::remove_file(folder.path("access/cluster-secret")).expect("it was there");
    assert_eq!(init(&folder).1, [admin, metrics]);
    let secret = read("cluster-secret");
    let ended = run(&["init", &folder.path("access").display().to_string()]);
    assert!(ended.code == 0 && ended.output.contains("nothing was changed"), "{}", ended.output);
    assert_eq!([read("api-keys"), read("cluster-secret")], [keys, secret]);
}

#[test]
fn without_keys_a_node_serves_its_own_machine_and_tells_others_what_to_do() {
    // The machine that runs the tests may have no address but loopback.
    let set_up = "ip link set lo up && ip addr add 192.0.2.1/32 dev lo && ip addr add 192.0.2.2/32 dev lo && exec \"$@\"";
    let name = "access::without_keys_a_node_serves_its_own_machine_and_tells_others_what_to_do";
    // In the user namespace of anyone else, `/` belongs to nobody, and a node refuses every secret below it.
    if lacks(&[Root, Tool("ip")]) || !is_inside_of(name, &["--map-root-user", "--net"], set_up) {
        return;
    }
    let folder = Folder::new();
    let cluster_secret = folder.write("secret", &secret());
    let closed = ["--cluster-secret-file", &cluster_secret];
    let start = |host: u8, port: u16, flags: &[&str]| {
        let (listen, advertised) = (([0, 0, 0, 0], port).into(), format!("192.0.2.{host}:{port}"));
        let mut node =
            Node::start_at(&format!("n{port}"), listen, &[flags, &["--advertise", &advertised]].concat());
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
    cluster.admit(start(1, 8001, &closed));
    cluster.admit(start(2, 8002, &[&closed[..], &["--join", "192.0.2.1:8001"]].concat()));
    cluster.wait_until("all know all", PATIENCE, || cluster[1].log().says("n8002"));
    let local: SocketAddr = ([127, 0, 0, 1], 8001).into();
    for (method, path) in calls {
        let message = cluster[1].request(method, path, &[], b"").expect_error(403, "no_keys");
        assert!(message.contains("shoal key NAME") && message.contains("--api-keys-file"), "{message}");
        // A proxy on this machine may ask for a client elsewhere.
        for header in ["forwarded", "via", "x-forwarded-for", "x-real-ip"] {
            let passed_on = http::request(local, method, path, &[(header, "198.51.100.7")], b"");
            passed_on.expect("an answer").expect_error(403, "no_keys");
        }
    }
    assert_eq!(cluster[1].get("/livez").status, 200);
    // The commands on this machine reach all keys, though the other node does not serve them.
    for key in ["a", "b", "c", "d", "e", "f"] {
        let ended = run(&["put", key, "value"]);
        assert_eq!((ended.code, run(&["get", key]).output), (0, "value".into()), "{}", ended.errors);
    }
    let ended = run(&["bench", "--duration", "1s", "--warm-up", "0s", "--keys", "50"]);
    assert!(
        ended.code == 0 && ended.output.contains("\nerrors           0"),
        "{} {}",
        ended.output,
        ended.errors
    );
    let ended = run(&["get", "a", "--node", "192.0.2.1:8001"]);
    assert!(ended.code == 1 && ended.errors.contains("shoal key NAME"), "{}", ended.errors);

    let clients = start(1, 8003, &[&closed[..], &["--anonymous-clients"]].concat());
    let everyone = start(1, 8004, &["--insecure"]);
    for (method, path) in calls {
        assert!(everyone.request(method, path, &[], b"").status < 300 || path.ends_with("/a"), "{path}");
        let answer = clients.request(method, path, &[], b"");
        let is_for_operators = !path.starts_with("/api/");
        assert_eq!(answer.status == 403, is_for_operators, "{path}: {}", answer.status);
    }
    assert!(clients.log().says("--anonymous-clients") && everyone.log().says("--insecure"));
    // Probes need no credential, so those from elsewhere learn no address of the cluster.
    let apart = start(1, 8006, &["--insecure", "--join", "192.0.2.9:1"]);
    for path in ["/readyz", "/api/v1/health"] {
        let answer = apart.get(path);
        assert!(answer.status == 503 && !answer.text().contains("192.0.2.9"), "{}", answer.text());
    }
    let keys = folder.write("keys", &issue(&["web"]).0);
    let ended =
        run(&["node", "--listen", ":8005", "--insecure", closed[0], closed[1], "--api-keys-file", &keys]);
    assert!(ended.code == 2 && ended.errors.contains("leave out one of the two"), "{}", ended.errors);
}

#[test]
fn a_stream_of_events_ends_when_its_key_is_withdrawn() {
    let folder = Folder::new();
    let [(old_line, old), (new_line, new)] = ["old", "new"].map(|name| issue(&[name, "--rights", "operate"]));
    let (file, secret) = (folder.write("keys", &old_line), folder.write("secret", &secret()));
    let flags = ["--api-keys-file", &file, "--cluster-secret-file", &secret];
    let mut cluster = Cluster::start(0);
    cluster.admit(Node::start("n1", &flags));
    let mut stream = http::connect(cluster[1].address).expect("a connection");
    let request =
        format!("GET /admin/events HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {old}\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("it is sent");
    let mut read_until = |end: &str| {
        let (mut seen, started) = (Vec::new(), Instant::now());
        while !String::from_utf8_lossy(&seen).contains(end) {
            let mut some = [0; 4096];
            let bytes = stream.read(&mut some).expect("it is open");
            assert!(bytes > 0 && started.elapsed() < PATIENCE, "{}", String::from_utf8_lossy(&seen));
            seen.extend_from_slice(&some[..bytes]);
        }
        String::from_utf8_lossy(&seen).into_owned()
    };
    read_until("event: snapshot");
    folder.write("keys", &new_line);
    cluster.node(1).process().signal(Signal::HUP);
    let admin =
        |key: &str| cluster[1].request("GET", "/admin/nodes", &[("authorization", &bearer(key))], b"").status;
    cluster.wait_until("the new key is known", PATIENCE, || admin(&new) == 200);
    assert_eq!(admin(&old), 401);
    let seed = cluster[1].address.to_string();
    let _second = Node::start("n2", &["--join", &seed, flags[2], flags[3]]);
    let rest = read_until("0\r\n\r\n");
    assert!(!rest.contains("n2"), "{rest}");
}

#[test]
fn a_page_of_another_site_is_answered_only_where_it_needs_a_credential() {
    let folder = Folder::new();
    let open = Node::start("n1", &[]);
    let own = format!("http://{}", open.address);
    let calls = [
        ("PUT", "/api/v1/cache/a"),
        ("GET", "/api/v1/cache/a"),
        ("POST", "/admin/cluster/rebalance"),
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
            let answer = open.request(method, path, &[header], b"v");
            assert!(answer.expect_error(403, "forbidden").contains("another site"), "{method} {path}");
        }
    }
    assert_eq!(open.value("a"), None);
    for header in [("origin", &*own), ("sec-fetch-site", "same-origin"), ("sec-fetch-site", "none")] {
        assert_eq!(open.request("PUT", "/api/v1/cache/a", &[header], b"v").status, 204, "{header:?}");
    }
    assert_eq!(open.request("GET", "/api/v1/health", &[("origin", "null")], b"").status, 200);
    // No page has the key but one that was given it.
    let (flags, [admin, _]) = init(&folder);
    let closed = Node::start("n2", &flags.each_ref().map(String::as_str));
    let shown = [("origin", "http://dashboard.example"), ("authorization", &bearer(&admin))];
    assert_eq!(closed.request("GET", "/admin/nodes", &shown, b"").status, 200);
}

#[test]
fn a_page_by_dns_rebinding_is_refused_where_no_credential_is_asked_for() {
    let mut cluster = Cluster::start_with(1, &["--allow-host", "cache.example,balancer"]);
    let (to, port) = (cluster[1].address, cluster[1].address.port());
    let ask = |to: SocketAddr, method: &str, path: &str, host: &str, more: &str| {
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: {host}\r\nsec-fetch-site: same-origin\r\n{more}connection: close\r\n\
             content-length: 0\r\n\r\n"
        );
        http::exchange(to, request.as_bytes()).expect("an answer")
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
        for host in
            [&*evil, "evil.example", "", "localhost.evil.example", "localhost.", "127.0.0.1.evil.example"]
        {
            let message = ask(to, method, path, host, "").expect_error(403, "forbidden");
            let names = ["an IP address, localhost, cache.example, balancer", "--allow-host"];
            assert!(names.iter().all(|name| message.contains(name)), "{host}: {message}");
        }
        // The target goes before the header.
        let absolute = format!("http://{evil}{path}");
        ask(to, method, &absolute, "localhost", "").expect_error(403, "forbidden");
    }
    assert!(cluster.node(1).process().exit_status().is_none(), "it was not told to leave");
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
        assert_eq!(ask(to, "PUT", "/api/v1/cache/b", host, "").status, 204, "{host}");
        assert_eq!(ask(to, "GET", "/admin/nodes", host, "").status, 200, "{host}");
    }
    assert_eq!(ask(to, "GET", "http://balancer/api/v1/stats", "evil.example", "").status, 200);
    // Whoever asks how it is may call it what they like.
    assert_eq!(ask(to, "GET", "/api/v1/health", "evil.example", "").status, 200);

    // The name that others are told is the node's own; who shows a credential is no page.
    let folder = Folder::new();
    let (flags, [admin, _]) = init(&folder);
    let closed = Node::start("n2", &flags.each_ref().map(String::as_str));
    let show = format!("authorization: Bearer {admin}\r\n");
    for path in ["/admin/nodes", "/api/v1/stats"] {
        assert_eq!(ask(closed.address, "GET", path, "dashboard.example", &show).status, 200);
    }
    let listen = crate::proxy::bind_both().2;
    let advertised = format!("localhost:{}", listen.port());
    let named = Node::start_at("n3", listen, &["--advertise", &advertised]);
    assert_eq!(ask(named.address, "GET", "/api/v1/stats", &advertised, "").status, 200);
}

#[test]
fn no_command_gives_its_key_to_whoever_answers() {
    let folder = Folder::new();
    let (_, [admin, _]) = init(&folder);
    let key_file = folder.path("access/admin-key").display().to_string();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let stranger = std::thread::spawn(move || {
        let mut call = listener.accept().expect("a connection").0;
        let receive = |stream: &mut TcpStream| {
            let mut request = vec![0; 4096];
            let bytes = stream.read(&mut request).expect("a request");
            String::from_utf8_lossy(&request[..bytes]).into_owned()
        };
        // Before the call is sent, the node is asked for its name.
        let asked = receive(&mut call);
        let name = "HTTP/1.1 200 OK\r\ncontent-length: 16\r\n\r\n{\"node_id\":\"n1\"}";
        call.write_all(name.as_bytes()).expect("it is sent");
        asked + &receive(&mut call)
    });
    assert_ne!(run(&["nodes", "--node", &address, "--key-file", &key_file]).code, 0);
    let request = stranger.join().expect("no panic");
    assert!(request.to_lowercase().contains("shoal-key ") && !request.contains(&admin), "{request}");
    // A key in the place of its file's path is in no error.
    for arguments in [["nodes", "--key-file", &admin], ["node", "--api-keys-file", &admin]] {
        let ended = run(&arguments);
        assert!(ended.code == 2 && !ended.errors.contains(&admin), "{}", ended.errors);
    }
}
