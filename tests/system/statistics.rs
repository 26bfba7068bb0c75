//! An operator can see which commands run, which are slow, who sends them, and what takes the
//! memory.

use std::assert_matches;
use std::collections::BTreeMap;
use std::io::Read;
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use serde_json::json;
use shoal_kit::baseline::Server;
use shoal_kit::cluster::Cluster;
use shoal_kit::files::{ApiKeys, TempDir};
use shoal_kit::full::keys;
use shoal_kit::needs::Need::Tool;
use shoal_kit::needs::skip_if_missing;
use shoal_kit::node::{Node, batch};
use shoal_kit::ports::unused_address;
use shoal_kit::process::{Process, WAIT_TIMEOUT, poll, run};
use shoal_kit::resp::{Client, Reply, connect};

const EXPORTER: &str = "prometheus-redis-exporter";

/// `#` stands for a prefix, with or without a hash tag.
const WORKLOAD: &str = "SET #s v;SET #s w GET;SETEX #t 90 v;SETNX #s v;GET #s;GET #no;GETEX #no;GETEX #s EX 90;\
    GETSET #u v;GETDEL #u;GETDEL #u;MSET #a 1 #b 2;MSETNX #a 1 #c 2;MGET #a #no #b;MGET #no;EXISTS #a #no #a;\
    TOUCH #a;TTL #no;TYPE #a;STRLEN #a;INCR #a;INCR #s;APPEND #b x;EXPIRE #b 90;COPY #a #d;COPY #no #d;RENAME #d #e;\
    HSET #h f v;HGET #h f;HGET #h no;HGET #no f;HGETALL #h;HGETALL #no;HMGET #h a b;HINCRBY #h n 1;GET #h;HGET #s f;\
    HGET #h;SADD #x 1 2;SMOVE #x #y 1;SUNION #x #y #no;ZADD #z 1 a;ZUNIONSTORE #w 2 #z #no;OBJECT ENCODING #z;\
    RPUSH #l a b;RPOPLPUSH #l #m;LPOP #l;LRANGE #m 0 -1;PUBLISH news hello;SCRIPT LOAD return(1);\
    MULTI;INCR #a;EXPIRE #a 90;GET #a;EXEC;MULTI;HGETALL #no;MGET #a #no;INCR #s;PING;EXEC;\
    MULTI;GET #a;DISCARD;MULTI;GET #a;GET;EXEC;WATCH #a;INCR #a;MULTI;GET #a;EXEC;WATCH #a;MULTI;INCR #a;EXEC;\
    EVAL return(redis.call('hmget',KEYS[1],'f')) 1 #no;EVAL return(redis.call('time')) 0;\
    EVAL redis.call('get','#s')redis.call('hget','#h','f')redis.call('set','#v',1)redis.call('del','#v') 0;\
    EVAL redis.pcall('incr',KEYS[1])redis.call('publish','news','a') 1 #s;\
    MULTI;EVAL return(redis.call('hlen',KEYS[1])) 1 #h;GET #no;EXEC;DEL #a #b #no";

/// The calls of each command, and the `hits` and `misses`.
type Counts = BTreeMap<String, u64>;

/// Adds up counts. Leaves out the commands with which the test and the exporter read them.
fn total<'a>(counts: impl Iterator<Item = (&'a str, &'a str)>) -> Counts {
    let is_probe = |name: &str| {
        ["info", "config", "client", "latency", "slowlog"]
            .iter()
            .any(|one| name.starts_with(one))
    };
    let mut total = Counts::new();
    for (name, count) in counts.filter(|(name, count)| !is_probe(name) && *count != "0") {
        *total.entry(name.into()).or_default() +=
            count.parse::<u64>().expect("count should be a number");
    }
    total
}

fn between<'a>(text: &'a str, start: &str, end: char) -> Option<&'a str> {
    text.split_once(start)?.1.split(end).next()
}

/// `field` is one of those in `INFO commandstats`.
fn from_info(servers: &[SocketAddr], field: &str) -> Counts {
    let read = |address: &SocketAddr| {
        Client::connect(*address)
            .query("INFO all")
            .text()
            .to_string()
    };
    total(
        servers
            .iter()
            .map(read)
            .collect::<String>()
            .lines()
            .filter_map(|line| {
                let calls = between(line, "cmdstat_", ':').zip(between(line, field, ','));
                calls.or_else(|| line.strip_prefix("keyspace_")?.split_once(':'))
            }),
    )
}

fn from_prometheus(text: &str, calls: &str, label: &str, [hits, misses]: [&str; 2]) -> Counts {
    total(text.lines().filter_map(|line| {
        let name = match line {
            _ if line.starts_with(calls) => between(line, label, '"')?,
            _ if line.starts_with(hits) => "hits",
            _ if line.starts_with(misses) => "misses",
            _ => return None,
        };
        Some((name, line.rsplit(' ').next()?))
    }))
}

fn from_exporter(servers: &[SocketAddr]) -> Counts {
    let address = unused_address();
    let _exporter =
        Process::of(Command::new(EXPORTER).arg(format!("-web.listen-address={address}")));
    assert!(poll(WAIT_TIMEOUT, || TcpStream::connect(address).is_ok()));
    let urls = servers
        .iter()
        .map(|server| format!("http://{address}/scrape?target={server}"));
    let output = Command::new("curl")
        .args(["--silent", "--noproxy", "*"])
        .args(urls)
        .output()
        .expect("curl should run");
    let lookups = ["redis_keyspace_hits_total", "redis_keyspace_misses_total"];
    from_prometheus(
        &String::from_utf8_lossy(&output.stdout),
        "redis_commands_total",
        "cmd=\"",
        lookups,
    )
}

/// Runs `shoal` against `node`, and returns its output with single spaces.
fn cli(node: &Node, arguments: &[&str]) -> String {
    let output = run(&[arguments, &["--node", &node.address.to_string()]].concat());
    assert_eq!(output.code, 0, "{}", output.stderr);
    Vec::from_iter(output.stdout.split(' ').filter(|word| !word.is_empty())).join(" ")
}

#[test]
fn calls_hits_and_misses_agree_with_redis() {
    if skip_if_missing(&[Tool("redis-server"), Tool(EXPORTER), Tool("curl")]) {
        return;
    }

    let (redis, cluster) = (Server::start(), Cluster::start(3));
    let nodes = cluster.addresses();
    redis.client().query("CONFIG RESETSTAT");

    for round in 0..24 {
        let prefix = if round % 2 == 0 {
            format!("{round}:")
        } else {
            format!("{{{round}}}")
        };
        let commands = Vec::from_iter(
            WORKLOAD
                .split(';')
                .map(|command| command.replace('#', &prefix)),
        );
        for mut client in [redis.address, nodes[round % 3]].map(Client::connect) {
            let depth = if round < 12 { 1 } else { commands.len() };
            for pipeline in commands.chunks(depth) {
                client.pipeline(pipeline);
            }
        }
    }

    for field in [":calls=", "rejected_calls=", "failed_calls="] {
        assert_eq!(
            from_info(&nodes, field),
            from_info(&[redis.address], field),
            "{field}"
        );
    }

    let expected = from_info(&[redis.address], ":calls=");
    assert!(expected.len() > 40, "{expected:?}");
    let metrics = cluster[1].get("/metrics?cluster=true").text();
    let by_command = [
        "shoal_command_lookups_total{result=\"hit",
        "shoal_command_lookups_total{result=\"miss",
    ];
    for lookups in [by_command, ["cache_hits_total", "cache_misses_total"]] {
        assert_eq!(
            from_prometheus(&metrics, "shoal_commands_total", "command=\"", lookups),
            expected
        );
    }

    assert_eq!(from_exporter(&[redis.address]), expected);
    assert_eq!(from_exporter(&nodes), expected);
    assert_eq!(
        cluster[1].metric("shoal_refused_commands_total"),
        0,
        "the exporter should raise no alert"
    );
    assert_eq!(
        Client::connect(nodes[0]).info("errorstat_WRONGTYPE"),
        "count=16"
    );
}

#[test]
fn cli_shows_every_lookup_and_write() {
    let cluster = Cluster::start(1);
    let node = &cluster[1];
    let mut client = Client::connect(node.address);

    client.pipeline(&[
        "INCRBY n 12345",
        "HGETALL a",
        "GETEX a EX 1",
        "EVAL redis.call('hmget','a','f') 0",
    ]);
    node.put("b", "v");
    batch(node.address, &[json!({"op": "get", "key": "b"})]).unwrap();

    let stats = cli(node, &["stats"]);
    for row in [
        "n1 7 25.0 %",
        "HGETALL 1 0 0.0 %",
        "HMGET (script) 1 0 0.0 %",
        "GET (http) 1 0 100.0 %",
    ] {
        assert!(stats.contains(row), "{row} is missing from\n{stats}");
    }

    assert!(
        node.get("/metrics")
            .text()
            .contains(r#"{access="write",command="incrby""#)
    );
}

#[test]
fn key_has_the_same_size_in_every_view() {
    let cluster = Cluster::start(3);
    let mut client = Client::connect(cluster[1].address);
    let long = "v".repeat(50_000);
    client.set_up(&[
        format!("MSET a {long} b 1"),
        "HSET hash name Alice".into(),
        format!("RPUSH list {long} {long}"),
    ]);

    let get = |path: &str| cluster[2].get(path).expect(200);
    for key in ["a", "b", "hash", "list"] {
        let bytes = client.query(&format!("MEMORY USAGE {key}")).integer();
        assert_eq!(get(&format!("/admin/locate/{key}"))["bytes"], bytes);
        let mut views = vec![("hot-keys", "keys", "key"), ("largest-keys", "keys", "key")];
        if bytes > 50_000 {
            views.push(("largest-prefixes", "prefixes", "prefix"));
        }
        for (path, list, name) in views {
            let ranking = get(&format!("/admin/{path}?cluster=true"));
            let mut rows = ranking[list].as_array().unwrap().iter();
            let row = rows.find(|row| row[name] == key).expect(key);
            assert_eq!(row["bytes"], bytes, "{key} in {path}");
        }
    }
}

#[test]
fn idle_time_counts_from_the_last_use_at_any_node() {
    let cluster = Cluster::start(3);
    let mut clients = [1, 2, 3].map(|number| Client::connect(cluster[number].address));
    let keys = ["k1", "k2", "k3"];
    clients[0].query("MSET k1 v k2 v k3 v unused v");
    for client in &mut clients {
        client.query("MGET k1 k2 k3");
    }

    let describe = ["TYPE", "TTL", "EXISTS", "MEMORY USAGE", "OBJECT IDLETIME"];
    let describe = describe.map(|command| format!("{command} unused"));
    let idle = |client: &mut Client| client.pipeline(&describe)[4].integer();
    assert!(poll(WAIT_TIMEOUT, || idle(&mut clients[0]) >= 3));

    let script = "return redis.call('object', 'idletime', 'unused')";
    let before = clients[1].eval(script).integer();
    assert!(before >= 3);
    let replies = clients[1].pipeline(&[
        "MULTI",
        "SET new v",
        "OBJECT IDLETIME new",
        "OBJECT IDLETIME none",
        "OBJECT IDLETIME unused",
        "EXEC",
    ]);
    assert_eq!(replies[5].array()[1..3], [Reply::Integer(0), Reply::Nil]);
    assert!(replies[5].array()[3].integer() >= before);

    for (client, key) in clients.iter_mut().zip(keys) {
        client.query(&format!("GET {key}"));
    }
    for client in &mut clients {
        let unused = idle(client);
        for key in keys {
            assert!(client.query(&format!("OBJECT IDLETIME {key}")).integer() < unused - 1);
        }
    }
}

#[test]
fn clients_cannot_make_up_labels() {
    let cluster = Cluster::start(1);
    let commands = [
        "PING",
        "MADEUP",
        "CLIENT MADEUP",
        "EVAL redis.call('madeup') 0",
        "EVAL return{err='MADEUP'} 0",
    ];
    Client::connect(cluster[1].address).pipeline(&commands);
    cluster[1].request("MADEUP", "/api/v1/cache/a", &[], b"");
    assert!(
        !cluster[1]
            .get("/metrics")
            .text()
            .to_lowercase()
            .contains("madeup")
    );
    assert_eq!(cluster[1].metric("shoal_command_errors_total"), 6);
}

#[test]
fn slow_command_is_found_from_any_node() {
    let cluster = Cluster::start_with(2, &["--slow-log-threshold=1ms"]);
    let mut client = Client::connect(cluster[2].address);
    client.add_all("ZADD z", (0..20_000).map(|number| format!("1 {number}")));
    client.pipeline(&["SLOWLOG RESET", "CLIENT SETNAME report"]);
    let fast = keys("GET none", 0..200);
    client.pipeline(&[&["ZUNIONSTORE {z}out 1 z".into()], &fast[..]].concat());
    let log = cli(&cluster[1], &["slowlog"]);
    let line = log
        .lines()
        .find(|line| line.contains("ZUNIONSTORE 127.0.0.1:"))
        .expect(&log);
    assert!(
        line.contains(" report - n2 ") && line.ends_with(" {z}out"),
        "{line}"
    );
}

#[test]
fn slow_log_names_the_cause() {
    // A command may run for only a part of the timeout, and the large unions are slow on purpose.
    let flags = [
        "--slow-log-threshold=0s",
        "--max-memory=256MiB",
        "--request-timeout=20s",
    ];
    let cluster = Cluster::start_with(2, &flags);
    let mut client = Client::connect(cluster[1].address);
    for tag in ["", "{one}"] {
        client.add_all(
            &format!("SADD {tag}huge"),
            (0..50_000).map(|number| number.to_string()),
        );
        client.query(&format!("SADD {tag}tiny 1"));
    }

    // Returns the words of the slowest entry that is neither `EXEC` nor the reset.
    let mut slowest = |commands: &[&str]| {
        client.query("SLOWLOG RESET");
        client.pipeline(commands);
        let log = client.query("SLOWLOG GET -1");
        let words = |entry: &Reply| {
            Vec::from_iter(entry.array()[3].array().iter().map(Reply::text)).join(" ")
        };
        let entries = log.array().iter().filter(|entry| {
            !["EXEC", "SLOWLOG", "MULTI"]
                .iter()
                .any(|name| words(entry).starts_with(name))
        });
        words(
            entries
                .max_by_key(|entry| entry.array()[2].integer())
                .unwrap(),
        )
    };

    for tag in ["", "{one}"] {
        let union = |key: &str| format!("SUNION {tag}{key} {tag}{{{key}}}2");
        let (tiny, huge, get) = (union("tiny"), union("huge"), format!("GET {tag}none"));
        let commands = [&*get, &tiny, &get, &huge, &get, &tiny, &get];
        let expected = format!("SUNION {tag}huge");
        assert_eq!(slowest(&commands), expected);
        assert_eq!(
            slowest(&[&["MULTI"], &commands[..], &["EXEC"]].concat()),
            expected
        );
    }

    let sha = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    Client::connect(cluster[1].address).eval("return 1");
    assert_eq!(
        slowest(&[&format!("EVALSHA {sha} 1 k")]),
        format!("EVALSHA {sha} k")
    );
    assert_eq!(slowest(&["KEYS user:*"]), "KEYS user:*");
    assert_eq!(slowest(&["SCAN 0 COUNT 5 MATCH user:*"]), "SCAN user:*");

    Client::connect(cluster[1].address).eval("return 1");
    cluster[1].get("/api/v1/keys?prefix=user%3A");
    let log = cli(&cluster[2], &["slowlog"]);
    assert!(
        log.contains(&format!("EVAL {sha}")) && log.contains("KEYS (http) user:"),
        "{log}"
    );
}

#[test]
fn slow_log_threshold_is_reloaded() {
    let dir = TempDir::new();
    let node = Node::start(
        "n1",
        &[
            "--config",
            &dir.write("shoal.toml", "slow-log-threshold = '1h'"),
        ],
    );
    assert!(poll(WAIT_TIMEOUT, || node.is_healthy()));
    let mut client = Client::connect(node.address);
    assert_eq!(client.pipeline(&["GET a", "SLOWLOG LEN"])[1].integer(), 0);

    dir.write("shoal.toml", "slow-log-threshold = '0s'");
    cli(&node, &["reload"]);
    let setting = client.query("CONFIG GET slowlog-log-slower-than");
    assert_eq!(setting.array()[1].text(), "0");
    assert!(client.query("SLOWLOG LEN").integer() > 0);
    assert!(!node.log().text().contains("require a restart"));
}

/// Starts a node, and logs in as `app`, `other` and the operator `admin`.
fn start_with_api_keys(api_keys: &ApiKeys, flags: &[&str]) -> (Node, [Client; 3], String) {
    let grants = [
        &["app"][..],
        &["other", "--prefix=o/"],
        &["admin", "--rights=operate,metrics"],
    ];
    let passwords = grants.map(|grant| api_keys.issue(grant));
    let node = Node::start("n1", &[&api_keys.flags()[..], flags].concat());
    assert!(poll(WAIT_TIMEOUT, || node.is_healthy()));
    let clients = passwords
        .each_ref()
        .map(|password| Client::login(node.address, password));
    let [.., admin] = passwords;
    (node, clients, admin)
}

#[test]
fn logs_name_the_client_and_hide_values_and_other_api_keys() {
    let api_keys = ApiKeys::new();
    let (node, [mut app, mut other, mut admin], password) =
        start_with_api_keys(&api_keys, &["--slow-log-threshold=0s", "--access-log"]);

    app.pipeline(&[
        "GEOPOS k hunter2",
        "HGETALL none",
        "KEYS *",
        "HSET private f hunter2",
    ]);
    for _ in 0..200 {
        other.query("GET o/1");
    }

    let newest = app.query("SLOWLOG GET 1");
    assert_eq!(
        Vec::from_iter(newest.array()[0].array()[3].array().iter().map(Reply::text)),
        ["HSET", "private"]
    );
    assert_eq!(other.query("SLOWLOG LEN").integer(), 128);

    let has_key = |client: &mut Client| {
        let log = client.query("SLOWLOG GET -1");
        log.array()
            .iter()
            .flat_map(|entry| entry.array()[3].array())
            .any(|word| word.text() == "private")
    };
    assert_matches!(app.query("SLOWLOG RESET"), Reply::Error(_));
    let mut both = Client::login(node.address, &password);
    for login in ["AUTH", "HELLO 2 AUTH default"] {
        let replies = both.pipeline(&["MULTI", &format!("{login} {password}"), "EXEC"]);
        assert_matches!(&replies[2], Reply::Error(error) if error.starts_with("EXECABORT"));
    }
    assert!(has_key(&mut admin) && !has_key(&mut other));
    assert_eq!(other.query("INFO commandstats").text(), "");

    let read = |path| {
        node.request("GET", path, &[("x-api-key", &password)], b"")
            .text()
    };
    assert!(
        read("/metrics").contains(r#"shoal_api_key_requests_total{api_key="app",node="n1"} 7"#)
    );

    assert!(node.log().wait_for("SLOWLOG|RESET"));
    let lines = node.log().with_message("request");
    for (operation, status) in [
        ("HGETALL", "miss"),
        ("KEYS", "miss"),
        ("HSET", "ok"),
        ("GEOPOS", "error"),
    ] {
        let line = lines
            .iter()
            .find(|line| line["operation"] == operation)
            .expect(operation);
        assert!(
            line["status"] == status && line["api_key"] == "app" && line["peer"].is_string(),
            "{line}"
        );
    }

    let all = node.log().text() + &read("/admin/diagnosis");
    assert!(!all.contains("hunter2") && !all.contains(&password));
}

#[test]
fn operator_finds_and_kills_clients() {
    let api_keys = ApiKeys::new();
    let (node, [mut app, mut other, mut admin], _) = start_with_api_keys(&api_keys, &[]);

    assert!(
        matches!(app.query("CLIENT KILL USER other"), Reply::Error(error) if error.starts_with("NOPERM"))
    );
    assert_eq!(app.query("CLIENT LIST").text().lines().count(), 1);

    other.query("SUBSCRIBE o/news");
    app.pipeline(&vec![
        format!("PUBLISH o/news {}", "m".repeat(100_000));
        150
    ]);
    app.pipeline(&["SELECT 3", "MULTI", "SET a b"]);
    let mut idle = connect(node.address);
    std::io::Write::write_all(&mut idle, b"PING\r\n").unwrap();

    for fields in [
        "user=app flags=x db=3 multi=1 cmd=set sub=0 omem=0 tot-cmds=156",
        "user=other flags=P sub=1 multi=-1 cmd=subscribe events=rw",
        &format!(
            "user=admin flags=N idle=0 cmd=client|list laddr={}",
            node.address
        ),
        &format!(
            "user=default idle=1 cmd=ping addr={}",
            idle.local_addr().unwrap()
        ),
    ] {
        let has_fields = |line: &str| {
            fields
                .split(' ')
                .all(|field| line.split(' ').any(|own| own == field))
        };
        let is_listed = poll(WAIT_TIMEOUT, || {
            admin.query("CLIENT LIST").text().lines().any(has_fields)
        });
        assert!(
            is_listed,
            "{fields} is missing from\n{}",
            admin.query("CLIENT LIST").text()
        );
    }

    assert_eq!(admin.query("CLIENT KILL TYPE pubsub USER app").integer(), 0);
    assert_eq!(
        admin
            .query(&format!("CLIENT KILL {}", idle.local_addr().unwrap()))
            .text(),
        "OK"
    );
    idle.read_to_end(&mut Vec::new())
        .expect("connection should be closed");

    assert_eq!(admin.query("CLIENT KILL MAXAGE 1").integer(), 2);
    assert_eq!(admin.query("CLIENT LIST").text().lines().count(), 1);
    assert!(poll(WAIT_TIMEOUT, || admin.info("pubsub_channels") == "0"));
}

#[test]
fn clients_of_both_protocols_are_grouped_across_nodes() {
    let cluster = Cluster::start(2);
    let mut redis = [1, 2, 2].map(|number| Client::connect(cluster[number].address));
    for client in &mut redis {
        client.pipeline(&["CLIENT SETNAME worker", "GET a"]);
    }
    let mut http = connect(cluster[2].address);
    std::io::Write::write_all(
        &mut http,
        b"GET /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\n\r\n",
    )
    .unwrap();
    http.read_exact(&mut [0]).unwrap();

    let groups = || {
        let response = cluster[1].get("/admin/clients?cluster=true").expect(200);
        let fields = [
            "protocol",
            "name",
            "connections",
            "commands",
            "last_command",
        ];
        let groups = response["clients"].as_array().unwrap().iter();
        json!(Vec::from_iter(
            groups.map(|group| fields.map(|field| &group[field]))
        ))
    };
    assert_eq!(
        groups(),
        json!([["redis", "worker", 3, 6, "get"], ["http", "", 1, 1, "get"]])
    );
    drop((redis, http));
    assert!(poll(WAIT_TIMEOUT, || groups() == json!([])));
}

#[test]
fn client_info_has_the_fields_of_redis() {
    if skip_if_missing(&[Tool("redis-server")]) {
        return;
    }
    let (redis, cluster) = (Server::start(), Cluster::start(1));
    let [expected, actual] = [redis.address, cluster[1].address].map(|address| {
        let info = Client::connect(address).query("CLIENT INFO");
        Vec::from_iter(
            info.text()
                .split(' ')
                .filter_map(|field| Some(field.split_once('=')?.0.to_string())),
        )
    });
    assert!(
        actual.starts_with(&expected),
        "{actual:?} should start with {expected:?}"
    );
}

#[test]
fn full_cache_shows_its_greedy_prefix_and_the_age_of_evicted_entries() {
    let cluster = Cluster::start_with(2, &["--max-memory=16MiB", "--max-value-size=64KiB"]);
    let mut client = Client::connect(cluster[1].address);
    client.set_all(&keys("app:report", 0..400), &"v".repeat(50_000));
    client.set_all(&keys("app:session", 0..10_000), "v");

    assert!(
        cli(&cluster[2], &["memory"])
            .lines()
            .nth(1)
            .is_some_and(|line| line.ends_with(" app:"))
    );

    let ranking = cluster[2]
        .get("/admin/largest-prefixes?cluster=true&prefix=app:")
        .expect(200);
    let [first, second] = [0, 1].map(|rank| &ranking["prefixes"][rank]);
    assert_eq!(
        [&first["prefix"], &second["prefix"]],
        ["app:report:", "app:session:"]
    );
    assert!(
        (9500..10_500).contains(&second["entries"].as_u64().unwrap()),
        "{second}"
    );

    let stats = cli(&cluster[1], &["stats"]);
    let row = stats.lines().nth(1).unwrap();
    assert!(
        row.contains(" MiB of ") && row.ends_with('s') && !row.ends_with(" 0.00 ms"),
        "{stats}"
    );
}

#[test]
fn memory_names_large_keys_and_groups_ids() {
    let cluster = Cluster::start_with(2, &["--max-memory=256MiB"]);
    let mut client = Client::connect(cluster[1].address);
    client.add_all("RPUSH queue", (0..4000).map(|_| "v".repeat(5000)));
    let users =
        (0..3000).flat_map(|id| [format!("user:{id}:cart:1"), format!("user:name{id}:cart:1")]);
    client.set_all(&Vec::from_iter(users), &"v".repeat(100));

    let rows = |prefix: &str| {
        Vec::from_iter(
            cli(&cluster[2], &["memory", prefix])
                .lines()
                .map(String::from),
        )
    };
    assert!(
        rows("")[1].ends_with(" % 1 queue (one key)"),
        "{:?}",
        rows("")
    );
    for (prefix, group) in [("user:", "user:*:"), ("user:*:", "user:*:cart:")] {
        let [_, row, _] = &rows(prefix)[..] else {
            panic!("{:?}", rows(prefix))
        };
        let words = Vec::from_iter(row.rsplit(' '));
        assert!(
            words[0] == group && (5500..6500).contains(&words[1].parse().unwrap()),
            "{row}"
        );
    }
}

#[test]
fn slow_logs_in_a_transaction_count_toward_its_memory() {
    let cluster = Cluster::start_with(1, &["--slow-log-threshold=0s", "--max-memory=256MiB"]);
    let mut client = Client::connect(cluster[1].address);
    for number in 0..128 {
        client.query(&format!("GET {number:01000}"));
    }
    let replies = client.pipeline(&[&["MULTI"][..], &["SLOWLOG GET -1"; 250], &["EXEC"]].concat());
    assert_matches!(replies.last(), Some(Reply::Error(_)));
}
