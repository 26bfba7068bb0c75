#!/usr/bin/env python3
"""Increments counters from clients in six languages while nodes are killed, stopped, restarted and added, and reports the impact.

Each program in clients/ accepts a mode and ports, increments the key on each input line, and prints the new value or an error. Retries
after a connection failure are disabled where the client allows it. The run fails if an increment is lost or applied twice, or if a
client of the node that stays up sees an error.

Requires the virtual environment from `make test SUITE=redis`, and Debian's php-cli, php-redis, php-predis, ruby-redis, libredis-perl, node-redis and
golang-gopkg-redis.v5-dev.
"""

import math
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

from nodes import CLUSTER, PORTS, PYTHON, SENTINEL, SHOAL, WORK, Nodes, in_namespace

HERE = Path(__file__).resolve().parent / "clients"
CLIENTS = [
    ("Python, redis-py", [PYTHON, HERE / "client.py"], "plain sentinel cluster"),
    ("Ruby, redis-rb", ["ruby", HERE / "client.rb"], "plain sentinel cluster"),
    ("PHP, Predis", ["php", HERE / "client.php"], "plain sentinel"),
    ("PHP, phpredis", ["php", HERE / "client.php"], "cluster"),
    ("Perl, Redis", ["perl", HERE / "client.pl"], "plain sentinel"),
    ("Node.js, node-redis", ["node", HERE / "client.js"], "plain cluster"),
    ("Go, go-redis", [WORK / "client-go"], "plain sentinel"),
]
# The ports start with that of the sentinels' master, which is killed. A plain client connects only to the node that stays up.
ADDRESSES = {
    "plain": lambda ports: ports[2:],
    "sentinel": lambda ports: [port + SENTINEL for port in ports],
    "cluster": lambda ports: [port + CLUSTER for port in ports],
}
EVENTS = {
    "kill -9": lambda nodes, ports: nodes.kill(ports[0]),
    "restart": lambda nodes, ports: nodes.start(ports[0]),
    "SIGTERM": lambda nodes, ports: nodes.kill(ports[1], signal.SIGTERM),
    "join": lambda nodes, _: nodes.start(PORTS[3]),
}
KEYS, PAUSE_S, SLOW_S, BETWEEN_S = 16, 0.02, 0.25, 8


class Caller(threading.Thread):
    def __init__(self, name, command, mode, ports):
        super().__init__(daemon=True)
        self.name, self.mode, self.is_stopped = name, mode, False
        variables = {**os.environ, "NODE_PATH": "/usr/share/nodejs"}
        command = [*command, mode, *map(str, ADDRESSES[mode](ports))]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1, env=variables)
        # The start time, end time and error of each call.
        self.calls, self.twice, self.lost = [], 0, 0
        self.start()

    def run(self):
        # The last value of each counter, and the number of failed increments since then that may have been applied.
        known = [(0, 0)] * KEYS
        while not self.is_stopped:
            key, started = len(self.calls) % KEYS, time.time()
            print(f"{self.name}:{self.mode}:{key}".replace(" ", ""), file=self.process.stdin)
            reply, (last, failed) = self.process.stdout.readline().strip(), known[key]
            if reply.isdigit():
                self.twice += max(0, int(reply) - last - 1 - failed)
                self.lost += max(0, last + 1 - int(reply))
            known[key] = (int(reply), 0) if reply.isdigit() else (last, failed + 1)
            self.calls.append((started, time.time(), None if reply.isdigit() else reply or "client exited"))
            time.sleep(PAUSE_S)

    def has_failed(self):
        # A client whose own node has stopped only has to recover.
        must_succeed = self.calls if self.mode == "plain" else self.calls[-1:]
        return self.twice or self.lost or not self.calls or any(error for *_, error in must_succeed)

    def impact(self, start, end):
        """Returns the error count in this interval, and the seconds until the last failed or slow call finished."""
        calls = [call for call in self.calls if start <= call[1] < end]
        affected = [ended - start for started, ended, error in calls if error or ended - started > SLOW_S]
        return f"{sum(bool(error) for *_, error in calls)} in {max(affected, default=0):.1f} s" if calls else "no reply"


def main():
    if "--inside" not in sys.argv:
        print(f"build: {SHOAL},", subprocess.check_output([SHOAL, "--version"], text=True), end="", flush=True)
        variables = {**os.environ, "GO111MODULE": "off", "GOPATH": "/usr/share/gocode"}
        subprocess.run(["go", "build", "-o", WORK / "client-go", HERE / "client.go"], env=variables, check=True)
        sys.exit(subprocess.run(in_namespace("--inside")).returncode)
    with open(WORK / "failures.log", "w") as log, Nodes(log) as nodes:
        ask = ["redis-cli", "-p", str(PORTS[0] + SENTINEL), "sentinel", "get-master-addr-by-name", "mymaster"]
        master = int(subprocess.check_output(ask).split()[1])
        ports = sorted(PORTS[:3], key=lambda port: port != master)
        callers = [Caller(name, command, mode, ports) for name, command, modes in CLIENTS for mode in modes.split()]
        times = []
        for event in [*EVENTS.values(), lambda *_: None]:
            time.sleep(BETWEEN_S)
            times.append(time.time())
            event(nodes, ports)
        times[-1] = math.inf
        for caller in callers:
            caller.is_stopped = True
        for caller in callers:
            # Killing the client fails any call still in flight, which exposes a client that hangs.
            caller.join(1)
            caller.process.kill()
            caller.join()
    print(f"| client | port | calls | {' | '.join(EVENTS)} | twice | lost |\n" + "| --- " * (5 + len(EVENTS)) + "|")
    for one in callers:
        impact = " | ".join(map(one.impact, times, times[1:]))
        print(f"| {one.name} | {one.mode} | {len(one.calls)} | {impact} | {one.twice} | {one.lost} |")
    for one in callers:
        for error in sorted({error[:160] for *_, error in one.calls if error}):
            print(f"{one.name}, {one.mode}: {error}")
    sys.exit(any(one.has_failed() for one in callers))


main()
