//! The baseline: a Redis primary with one replica, or a Redis Cluster, without persistence.

use std::net::SocketAddr;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use crate::files::TempDir;
use crate::http::connect;
use crate::ports::unused_address;
use crate::process::{Process, WAIT_TIMEOUT, poll};
use crate::resp::Client;

const SYNC_TIMEOUT: Duration = Duration::from_secs(120);

pub struct Pair {
    pub primary: Server,
    pub replica: Server,
}

impl Pair {
    pub fn start() -> Pair {
        let primary = Server::start();
        Pair {
            replica: primary.add_replica(),
            primary,
        }
    }

    /// Starts a primary and a replica that use `allkeys-lru`. Each server gets half of
    /// `total_bytes` for its entries.
    pub fn with_memory(total_bytes: usize) -> Pair {
        let pair = Pair::start();
        for server in [&pair.primary, &pair.replica] {
            let mut client = server.client();
            // Give Redis as much room for entries as shoal has. shoal's `--max-memory` counts only
            // entries, but Redis' `maxmemory` also counts the memory of an empty server and the
            // replication backlog. To compensate, add the empty server's memory to the limit, and
            // shrink the backlog.
            let empty: usize = client
                .info("used_memory")
                .parse()
                .expect("used_memory should be an integer");

            let limit = format!(
                "maxmemory {} maxmemory-policy allkeys-lru",
                empty + total_bytes / 2
            );
            assert_eq!(
                client
                    .query(&format!("CONFIG SET {limit} repl-backlog-size 16kb"))
                    .text(),
                "OK"
            );
        }

        pair
    }

    pub fn pids(&self) -> Vec<u32> {
        vec![self.primary.process.id(), self.replica.process.id()]
    }

    /// Starts HAProxy in front of the primary, which gives the pair one address.
    pub fn start_proxy(&self) -> Server {
        let address = unused_address();
        let directory = TempDir::new();
        let path = directory.path("haproxy.cfg");
        let timeouts = "timeout connect 5s\ntimeout client 1h\ntimeout server 1h";
        let config = format!(
            "global\nmaxconn 400\nlisten redis\nmode tcp\n{timeouts}\nbind {address}\nserver primary {}\n",
            self.primary.address
        );
        std::fs::write(&path, config).expect("directory should be writable");
        let process = Process::of(Command::new("haproxy").arg("-f").arg(path));
        assert!(
            poll(WAIT_TIMEOUT, || connect(address).is_ok()),
            "haproxy is not listening on {address}"
        );
        Server {
            address,
            process,
            _directory: directory,
        }
    }

    /// Kills the primary and promotes the replica, as Sentinel would.
    pub fn fail_over(&mut self) {
        self.primary.process.kill();
        assert_eq!(self.replica.client().query("REPLICAOF NO ONE").text(), "OK");
    }
}

pub struct Server {
    pub address: SocketAddr,
    process: Process,
    /// The working directory, where a replica saves the snapshot from its primary.
    _directory: TempDir,
}

impl Server {
    pub fn start() -> Server {
        Server::start_with("redis-server", &[])
    }

    /// Starts a cluster of three primaries with one replica each. `program` is Redis' or Valkey's
    /// server.
    pub fn start_cluster(program: &str) -> [Server; 6] {
        let servers = [(); 6].map(|()| {
            let bus = unused_address().port().to_string();
            Server::start_with(
                program,
                &["--cluster-enabled", "yes", "--cluster-port", &bus],
            )
        });

        let mut create = Command::new("redis-cli");
        create
            .args(["--cluster", "create"])
            .args(servers.iter().map(|server| server.address.to_string()));
        let output = create
            .args(["--cluster-replicas", "1", "--cluster-yes"])
            .output();

        let is_up = |server: &Server| {
            let mut client = server.client();
            client
                .query("CLUSTER INFO")
                .text()
                .contains("cluster_state:ok")
                && (client.info("role") == "master" || client.info("master_link_status") == "up")
        };
        assert!(
            poll(WAIT_TIMEOUT, || servers.iter().all(is_up)),
            "cluster did not form: {output:?}"
        );

        servers
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    pub fn start_with(program: &str, flags: &[&str]) -> Server {
        // Redis cannot pick a free port itself (`--port 0` disables TCP), so pick one here.
        let (address, directory) = (unused_address(), TempDir::new());
        let mut command = Command::new(program);
        command.args([
            "--bind",
            "127.0.0.1",
            "--port",
            &address.port().to_string(),
            "--save",
            "",
        ]);
        command.args(["--logfile", "/dev/null", "--repl-diskless-sync-delay", "0"]);

        let process = Process::of(command.args(flags).arg("--dir").arg(directory.path("")));
        assert!(
            poll(WAIT_TIMEOUT, || connect(address).is_ok()),
            "redis is not listening on {address}"
        );

        Server {
            address,
            process,
            _directory: directory,
        }
    }

    /// Starts a replica of this server and waits for its initial sync.
    pub fn add_replica(&self) -> Server {
        let replica = Server::start();
        let mut client = replica.client();
        assert_eq!(
            client
                .query(&format!("REPLICAOF 127.0.0.1 {}", self.address.port()))
                .text(),
            "OK"
        );
        let is_synced = || {
            sleep(Duration::from_millis(100));
            client.info("master_link_status") == "up"
        };
        assert!(poll(SYNC_TIMEOUT, is_synced), "replica has not synced");
        replica
    }

    pub fn client(&self) -> Client {
        Client::connect(self.address)
    }

    /// Returns the total CPU time used by the server and by the child processes that write its
    /// snapshots.
    pub fn cpu_seconds(&self) -> f64 {
        let mut client = self.client();
        let seconds = |field| {
            client
                .info(field)
                .parse::<f64>()
                .expect("CPU time should be a number")
        };
        [
            "used_cpu_sys",
            "used_cpu_user",
            "used_cpu_sys_children",
            "used_cpu_user_children",
        ]
        .map(seconds)
        .iter()
        .sum()
    }
}
