"""Times a planned restart of one server that keeps its keys."""

import contextlib
import os
import random
import statistics
import time

import redis

from failover import PORTS, servers

KEYS, VALUE_BYTES, ROUNDS = 1_000_000, 100, 3
BATCH = 10_000
# Each runs in a new directory. Redis saves on SIGTERM only if it has a save point.
COMMANDS = {
    "shoal with `--data-dir`": [os.environ["TEST_BINARY"], "node", f"--listen=127.0.0.1:{PORTS[0]}", "--max-memory=1GiB", "--data-dir=data"],
    "Redis with an RDB file": ["redis-server", "--bind", "127.0.0.1", "--port", PORTS[1], "--save", "86400 1"],
}


def measure():
    """Returns each server's median seconds from SIGTERM to its exit, and from its start to its first reply with all keys."""
    ports = dict(zip(COMMANDS, PORTS))
    times = {name: [] for name in COMMANDS}
    with servers() as (start, _):
        running = {name: start(*command) for name, command in COMMANDS.items()}
        for port in ports.values():
            fill(when_serving(port))
        for _ in range(ROUNDS):
            for name, command in COMMANDS.items():
                signaled = time.monotonic()
                running[name].terminate()
                assert running[name].wait() == 0, f"{name} has not saved its keys"
                exited = time.monotonic()
                running[name] = start(*command)
                client = when_serving(ports[name])
                times[name].append((exited - signaled, time.monotonic() - exited))
                assert client.dbsize() == KEYS, f"{name} has lost keys"
    return {name: [statistics.median(column) for column in zip(*rounds)] for name, rounds in times.items()}


def when_serving(port):
    client = redis.Redis(port=port)
    deadline = time.monotonic() + 60
    while True:
        with contextlib.suppress(redis.RedisError):
            client.get("key:0")
            return client
        assert time.monotonic() < deadline, f"the server on port {port} has not started"
        time.sleep(0.01)


def fill(client):
    # The values are random, so that Redis does not compress them.
    values = random.Random(0)
    for first in range(0, KEYS, BATCH):
        pipeline = client.pipeline(transaction=False)
        for number in range(first, first + BATCH):
            pipeline.set(f"key:{number}", values.randbytes(VALUE_BYTES))
        pipeline.execute()
