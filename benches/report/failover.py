"""Records what one Sentinel client sees while a server of a full cache is killed."""

import contextlib
import itertools
import os
import subprocess
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import redis

PORTS = [28001, 28002, 28003]
SENTINELS = [28011, 28012, 28013]
BEFORE_S, AFTER_S, PAUSE_S = 2, 6, 0.01
TOTAL_MIB = 48
# Sentinel's default is 30 s.
DOWN_AFTER_MS = 1000


class Call(NamedTuple):
    since_kill_s: float
    latency_ms: float
    has_failed: bool


def shoal(kills_master):
    """Returns the calls of a client while its own node, or another one, is killed, and its replicas are replaced."""
    binary = os.environ["TEST_BINARY"]
    with servers() as (start, _):
        nodes = [
            start(binary, "node", f"--listen=127.0.0.1:{port}", f"--redis-sentinel-listen=127.0.0.1:{sentinel}",
                  f"--join=127.0.0.1:{PORTS[0]}", f"--max-memory={TOTAL_MIB // 3}MiB", "--repair-delay=0s")
            for port, sentinel in zip(PORTS, SENTINELS)
        ]
        for port in PORTS:
            subprocess.run([binary, "wait", f"--node=127.0.0.1:{port}", "--healthy=3"], check=True)
        master = PORTS.index(int(redis.Redis(port=SENTINELS[0]).sentinel_master("mymaster")["port"]))
        victim = master if kills_master else master - 1
        calls = record(nodes[victim])
        for port in set(PORTS) - {PORTS[victim]}:
            # Readiness means that the repair has ended, so the calls cover all of it.
            subprocess.run([binary, "health", "--ready", f"--node=127.0.0.1:{port}"], check=True)
        return calls


def redis_with_sentinel():
    """Returns the calls of a client of the primary, which is killed."""
    with servers() as (start, directory):
        flags = ["--bind", "127.0.0.1", "--save", "", "--maxmemory", f"{TOTAL_MIB // 2}mb", "--maxmemory-policy", "allkeys-lru"]
        primary = start("redis-server", *flags, "--port", PORTS[0], "--repl-diskless-sync-delay", 0)
        start("redis-server", *flags, "--port", PORTS[1], "--replicaof", "127.0.0.1", PORTS[0])
        for port in SENTINELS:
            path = directory / f"{port}.conf"
            path.write_text(f"bind 127.0.0.1\nport {port}\nsentinel monitor mymaster 127.0.0.1 {PORTS[0]} 2\n"
                            f"sentinel down-after-milliseconds mymaster {DOWN_AFTER_MS}\n")
            start("redis-server", path, "--sentinel")
        deadline = time.monotonic() + 60
        while not all(map(can_fail_over, SENTINELS)):
            assert time.monotonic() < deadline, "the sentinels have not found each other and the replica"
            time.sleep(0.2)
        return record(primary)


def can_fail_over(port):
    with contextlib.suppress(redis.ConnectionError):
        sentinel = redis.Redis(port=port)
        links = [replica["master-link-status"] for replica in sentinel.sentinel_slaves("mymaster")]
        return links == ["ok"] and len(sentinel.sentinel_sentinels("mymaster")) == 2
    return False


@contextlib.contextmanager
def servers():
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))

        def start(*command):
            process = subprocess.Popen(map(str, command), cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            stack.callback(stack.enter_context(process).kill)
            return process

        yield start, directory


def record(victim):
    fill = f"redis-benchmark -p {PORTS[0]} -n 300000 -P 20 -r 100000000 SET filler:__rand_int__ {'v' * 100} EX 600"
    subprocess.run(fill.split(), check=True, capture_output=True)
    client = redis.Sentinel([("127.0.0.1", port) for port in SENTINELS], socket_timeout=3).master_for("mymaster")
    calls = []
    kill_at = time.monotonic() + BEFORE_S
    for number in itertools.count():
        started = time.monotonic()
        if started > kill_at + AFTER_S:
            assert not calls[-1].has_failed, "the client has not recovered"
            return calls
        if started >= kill_at:
            victim.kill()
        try:
            client.incr(f"counter:{number}")
            has_failed = False
        except redis.RedisError:
            has_failed = True
        calls.append(Call(started - kill_at, (time.monotonic() - started) * 1000, has_failed))
        time.sleep(PAUSE_S)
