"""Runs nodes, and Redis as their oracle, on fixed ports in a private network namespace."""

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
WORK = ROOT / "target/redis"
PYTHON = WORK / "venv/bin/python"
SHOAL = os.environ.get("TEST_BINARY", str(ROOT / "target/debug/shoal"))
# The upstream suites are configured to use the first two ports.
PORTS = [6379, 6360, 6361, 6362]
SENTINEL, CLUSTER = 20000, 10000
# The version that shoal reports in INFO.
ORACLE_VERSION = "7.2.4"
ORACLE = WORK / f"oracle-{ORACLE_VERSION}"


def in_namespace(*arguments):
    """Returns the command that reruns this script in a new network namespace."""
    up = 'ip link set lo up && exec "$@"'
    return ["unshare", "--map-root-user", "--net", "sh", "-c", up, "sh", sys.executable, sys.argv[0], *arguments]


def fetch_oracle():
    if not (ORACLE / "bin/redis-cli").exists():
        channel = ["--override-channels", "--channel", "conda-forge"]
        subprocess.run(["micromamba", "create", "--yes", "--quiet", "--prefix", ORACLE, *channel, f"redis-server={ORACLE_VERSION}"], check=True)


def redis_cli(*arguments):
    """Returns the output, which is empty if there is no server."""
    return subprocess.run([ORACLE / "bin/redis-cli", *map(str, arguments)], capture_output=True, text=True).stdout


@contextlib.contextmanager
def oracle(port, log, *flags):
    """Runs a real Redis, in an empty directory."""
    with tempfile.TemporaryDirectory() as directory:
        server = subprocess.Popen([ORACLE / "bin/redis-server", "--port", str(port), "--save", "", *flags], stdout=log, cwd=directory)
        try:
            while "PONG" not in redis_cli("-p", port, "ping"):
                assert server.poll() is None, f"Redis has exited; see {log.name}"
                time.sleep(0.05)
            yield
        finally:
            server.kill()
            server.wait()


class Nodes:
    """A three-node cluster. Each node's Sentinel and Cluster ports are its main port plus SENTINEL and CLUSTER."""

    def __init__(self, log, *flags):
        self.log, self.flags, self.processes = log, flags, {}

    def __enter__(self):
        for port in PORTS[:3]:
            self.start(port)
        self.wait(3)
        return self

    def __exit__(self, *_):
        for port in list(self.processes):
            self.kill(port)

    def start(self, port):
        others = ",".join(f"127.0.0.1:{other}" for other in PORTS[:3] if other != port)
        flags = [f"--listen=127.0.0.1:{port}", f"--id=n{PORTS.index(port) + 1}", f"--join={others}", *self.flags]
        flags += [f"--redis-sentinel-listen=127.0.0.1:{port + SENTINEL}", f"--redis-cluster-listen=127.0.0.1:{port + CLUSTER}"]
        self.processes[port] = subprocess.Popen([SHOAL, "node", *flags], stderr=self.log)

    def wait(self, healthy):
        for port in self.processes:
            command = [SHOAL, "wait", f"--healthy={healthy}", "--timeout=30s", f"--node=127.0.0.1:{port}"]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

    def kill(self, port, signal=9):
        process = self.processes.pop(port)
        process.send_signal(signal)
        process.wait()
