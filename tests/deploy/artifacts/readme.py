"""Waits for three local nodes, and checks that the README's requests print the documented output."""

import os
import re
import subprocess
import time
from pathlib import Path

PORTS = [8001, 8002, 8003]


def run(command):
    return subprocess.run(command, shell=True, capture_output=True, text=True, env=os.environ | {"FAKETTY": "1"}).stdout.strip()


def is_ready(port):
    return run(f"curl -f 127.0.0.1:{port}/readyz && curl 127.0.0.1:{port}/admin/nodes").count('"readiness":"serving"') == 3


deadline = time.monotonic() + 60
while not all(map(is_ready, PORTS)):
    assert time.monotonic() < deadline, "the cluster did not form"
    time.sleep(0.05)
examples = re.findall(r"^\$ ((?:curl|redis-cli) .*)\n(.*)", Path("/README.md").read_text(), re.MULTILINE)
assert len(examples) >= 3, examples
# A Lua error is a C++ exception, so this also checks the unwinder that the cross compiler has linked.
script = "pcall(error, 1) return redis.call([[get]], KEYS[1])"
examples += [(f"redis-cli -p {port} eval '{script}' 1 greeting", '"hello"') for port in PORTS]
for command, expected in examples:
    assert (printed := run(command)) == expected, f"{command}: {printed}"
print(f"{len(examples)} examples passed")
