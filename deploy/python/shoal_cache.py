"""Starts local shoal clusters for tests. Invariant: no node outlives its `with` block, even if Python is killed."""

import contextlib
import json
import os
import subprocess
import tempfile
import time
import uuid
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

__all__ = ["Node", "binary", "cluster"]

# Runs a command, and kills its process group at EOF on stdin. The kernel closes that pipe however Python exits.
_UNTIL_EOF = ["/bin/sh", "-c", 'exec 3<&0; (read -r _ <&3; kill -s KILL 0) & exec "$@"', "sh"]


@dataclass(frozen=True)
class Node:
    """A node that serves HTTP and Redis on `port` of 127.0.0.1."""

    port: int
    process: subprocess.Popen

    @property
    def redis_url(self):
        return f"redis://127.0.0.1:{self.port}"

    @property
    def http_url(self):
        return f"http://127.0.0.1:{self.port}"


def binary():
    """Returns the path of the `shoal` binary in this package, which need not be in PATH."""
    # `pip install --target` moves the binary here, without correcting the package's list of files.
    moved = Path(__file__).resolve().parent / "bin/shoal"
    if moved.exists():
        return str(moved)
    return next(str(file.locate().resolve()) for file in metadata.files("shoal-cache") if file.name == "shoal")


@contextlib.contextmanager
def cluster(nodes=3, flags=(), timeout=30):
    """Starts `nodes` nodes on free ports, and yields a list of `Node` once all of them are ready.

    `flags` is a list of further arguments of `shoal node`. Each node has 64 MiB unless they include `--max-memory`.
    Raises RuntimeError if a node exits, or if a step of the startup takes longer than `timeout` seconds.
    """
    if nodes < 1:
        raise ValueError(f"nodes must be at least 1, not {nodes}")
    if isinstance(flags, str):
        raise TypeError(f"flags must be a list of arguments, such as {flags.split()}, not a string")
    # Inherited settings could make the nodes join a real cluster.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SHOAL_")}
    environment.update(SHOAL_CLUSTER=uuid.uuid4().hex, SHOAL_MAX_MEMORY="64MiB")
    with tempfile.TemporaryDirectory(prefix="shoal-") as directory, contextlib.ExitStack() as cleanup:
        started = []
        for number in range(1, nodes + 1):
            command = [binary(), "node", f"--id=node{number}", "--listen=127.0.0.1:0", "--log-format=json", *flags]
            command += [f"--join=127.0.0.1:{node.port}" for node in started]
            log = Path(directory, f"node{number}.log")
            with log.open("w") as file:
                process = subprocess.Popen(_UNTIL_EOF + command, env=environment, stdin=subprocess.PIPE, stderr=file, start_new_session=True)
            cleanup.callback(cleanup.enter_context(process).kill)
            started.append(Node(_wait_for_port(process, log, timeout), process))
        for node in started:
            command = [binary(), "wait", f"--healthy={nodes}", f"--timeout={timeout * 1000:.0f}ms", f"--node=127.0.0.1:{node.port}"]
            result = subprocess.run(command, env=environment, capture_output=True, text=True)
            if result.returncode:
                raise RuntimeError(f"the cluster did not form: {result.stderr}")
        yield started


def _wait_for_port(process, log, timeout):
    deadline = time.monotonic() + timeout
    while process.poll() is None and time.monotonic() < deadline:
        for line in log.read_text().split("\n")[:-1]:
            if '"starting node"' in line:
                return int(json.loads(line)["address"].rpartition(":")[2])
        time.sleep(0.01)
    raise RuntimeError(f"{log.stem} exited, or did not log its address at the level info:\n{log.read_text()}")
