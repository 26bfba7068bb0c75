#!/usr/bin/env python3
"""Runs the upstream test suites of Redis and its clients, unmodified, against three nodes.

    suites.py [SUITE...]            every test in lists/ must pass, and those in differences.txt must fail
    suites.py --oracle [SUITE...]   regenerates lists/: the tests that Redis passes when restricted to shoal's commands
    suites.py --fetch               only downloads the suites

Both also check the counts that docs/compatibility.md publishes. The suites are fetched into target/redis, and their output is kept there.
"""

import contextlib
import os
import re
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from nodes import CLUSTER, PORTS, PYTHON, ROOT, WORK, Nodes, fetch_oracle, in_namespace, oracle, redis_cli

HERE = Path(__file__).resolve().parent
# The source packages include the tests.
SOURCES = ["redis==8.2.1", "django==5.2.19", "cachelib==0.17.2", "django-redis==7.0.0"]
TOOLS = ["pytest==9.*", "pytest-asyncio", "pytest-timeout", "pytest-xprocess", "pytest-xdist", "pytest-mock", "packaging", "numpy"]
TOOLS += ["pybreaker", "lz4", "msgpack", "pyzstd"]

# The commands that the oracle allows. docs/compatibility.md lists the same commands.
COMMANDS = """get set setex psetex setnx getset getdel getex mget mset msetnx del unlink exists touch type strlen append getrange substr
    setrange incr decr incrby decrby incrbyfloat ttl pttl expiretime pexpiretime expire pexpire expireat pexpireat persist dbsize scan
    keys randomkey flushdb flushall hello auth ping echo quit reset select client|id client|info client|list client|setname
    client|getname client|no-evict client|reply command info time role readonly readwrite asking config|get object function|flush
    multi exec discard watch unwatch hset hmset hget hmget hgetall hdel hexists hlen hkeys hvals hincrby
    hincrbyfloat hsetnx hstrlen hrandfield hscan rename renamenx copy memory|usage
    eval evalsha eval_ro evalsha_ro script|load script|exists script|flush script|kill client|kill client|setinfo wait waitaof
    slowlog|get slowlog|len slowlog|reset latency|histogram latency|latest latency|history
    cluster|slots cluster|shards cluster|nodes cluster|info cluster|myid cluster|keyslot
    client|tracking client|caching client|getredir client|trackinginfo
    xadd xtrim xdel xsetid xlen xrange xrevrange xread xinfo|stream pfadd pfcount pfmerge
    @set @sortedset @list @pubsub @bitmap""".split()
# What the categories above include, but shoal does not have.
EXCLUDED = ["sort", "sort_ro", "bitop"]
# This test hangs unless its first client blocks first, which only a single thread ensures without a wait.
UNORDERED = "$rd1 brpoplpush blist{t} target1{t} 0\n        $rd2 brpoplpush blist{t} target2{t} 0\n"
ORDERED = UNORDERED.replace("\n", "; wait_for_blocked_clients_count 1\n", 1)


def tcl(*units, skipped=()):
    """`skipped` tests never end with the oracle either, which is newer than they are."""
    tags = "-needs:debug -needs:repl -needs:save -needs:reset -needs:config-maxmemory -slow"
    flags = ["--host", "127.0.0.1", "--port", str(PORTS[0]), "--singledb", "--ignore-encoding", "--ignore-digest", "--durable"]
    singles = [word for unit in units for word in ("--single", f"unit/{unit}")]
    flags += [word for test in skipped for word in ("--skiptest", test)]
    return "redis-7", ["tclsh", "tests/test_helper.tcl", *flags, "--timeout", "300", "--tags", tags, *singles]


def pytest(directory, *arguments):
    return directory, [PYTHON, "-m", "pytest", "-p", "listed", "-o", "addopts=", "-q", "--tb=line", "--timeout=60", *arguments]


def redis_py(protocol, *files):
    urls = [f"--redis-url=redis://127.0.0.1:{PORTS[0]}/0", "--redis-mod-url=redis://127.0.0.1:1"]
    marks = "not redismod and not ssl and not replica and not onlycluster"
    return pytest("redis-8", *urls, f"--protocol={protocol}", "-m", marks, *(f"tests/test_{file}.py" for file in files))


def redis_py_cluster(*files):
    cluster = [f"--redis-url=redis://127.0.0.1:{PORTS[0] + CLUSTER}/0", "--redis-cluster-nodes=3", "--redis-mod-url=redis://127.0.0.1:1"]
    return pytest("redis-8", *cluster, *(f"tests/test_{file}.py" for file in files))


CLIENT = ["commands", "pipeline", "encoding", "connection", "connection_pool", "scripting", "pubsub"]
DJANGO = "django-5", [PYTHON, "tests/runtests.py", "cache.tests.RedisCacheTests", "cache.tests_async"]
DJANGO[1].extend(["--settings=django_settings", "--parallel=1", "--verbosity=2"])
CACHELIB = pytest("cachelib", "-p", "no:asyncio", "tests/test_redis_cache.py")
# Slowest first. A suite named "base+variant" uses the test list of "base".
SUITES = {
    "tcl": tcl("type/string", "expire", "type/incr", "protocol", "quit", "keyspace", "scan"),
    **{f"tcl-{kind}": tcl(f"type/{kind}") for kind in ("zset", "set", "list", "hash", "stream")},
    "tcl-hyperloglog": tcl("hyperloglog"),
    "tcl-bits": tcl("bitops", "bitfield"),
    "django-redis": pytest("django_redis", "tests", "-k", "[sqlite] or not sqlite"),
    "django+kills": DJANGO,
    "django": DJANGO,
    "cachelib+kills": CACHELIB,
    "cachelib": CACHELIB,
    "redis-py+resp3": redis_py(3, *CLIENT),
    "redis-py": redis_py(2, *CLIENT),
    "redis-py-lock": redis_py(3, "lock"),
    "redis-py-cluster": redis_py_cluster("cluster_transaction"),
    "tcl-scripting": tcl("scripting"),
    "tcl-tracking": tcl("tracking", skipped=["Tracking only occurs for scripts when a command calls a read-only command"]),
    "tcl-multi": tcl("multi"),
    "tcl-pubsub": tcl("pubsub"),
}


def fetch():
    """Downloads the suites. The Redis tests come from Debian 12's source package, 7.0.15, which is BSD-licensed."""
    fetch_oracle()
    encodings = (HERE / "encodings.tcl").read_text()
    done, wanted = WORK / "fetched", " ".join(SOURCES + TOOLS) + encodings + ORDERED
    if done.exists() and done.read_text() == wanted:
        return
    (WORK / "apt/partial").mkdir(parents=True, exist_ok=True)
    run = lambda *command: subprocess.run(command, check=True, cwd=WORK, stdout=subprocess.DEVNULL)
    key = "[signed-by=/usr/share/keyrings/debian-archive-keyring.gpg]"
    (WORK / "sources.list").write_text(f"deb-src {key} http://deb.debian.org/debian bookworm main\n")
    places = {"Etc::sourcelist": WORK / "sources.list", "Etc::sourceparts": WORK / "apt/partial", "State::lists": WORK / "apt", "Cache": WORK / "apt"}
    apt = ["apt-get", "-qq", "-oAPT::Sandbox::User=root", *(f"-oDir::{name}={place}" for name, place in places.items())]
    run(*apt, "update")
    run(*apt, "source", "--download-only", "redis")
    run(sys.executable, "-m", "venv", "venv")
    pip = [PYTHON, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    run(*pip, "install", *SOURCES, *TOOLS)
    run(*pip, "download", "--no-deps", "--no-binary=" + ",".join(source.split("=")[0] for source in SOURCES), *SOURCES)
    for archive in WORK.glob("*.tar.gz"):
        run("tar", "xf", archive)
    with open(next(WORK.glob("redis-7*/tests/support/redis.tcl")), "a") as client:
        client.write(encodings)
    lists = next(WORK.glob("redis-7*/tests/unit/type/list.tcl"))
    lists.write_text(lists.read_text().replace(UNORDERED, ORDERED))
    done.write_text(wanted)


@contextlib.contextmanager
def oracles(name, log, is_restricted):
    """Runs Redis on the ports that a suite uses."""
    is_cluster = name.endswith("-cluster")
    ports = [port + CLUSTER for port in PORTS[:3]] if is_cluster else PORTS[:2]
    with contextlib.ExitStack() as servers:
        for port in ports:
            servers.enter_context(oracle(port, log, "--cluster-enabled", "yes" if is_cluster else "no"))
        if is_cluster:
            redis_cli("--cluster", "create", *(f"127.0.0.1:{port}" for port in ports), "--cluster-yes")
            while not all("cluster_state:ok" in redis_cli("-p", port, "cluster", "info") for port in ports):
                time.sleep(0.05)

        rules = [f"+{command}" for command in COMMANDS] + [f"-{command}" for command in EXCLUDED]
        # The only setting that this suite changes is that of keyspace notifications.
        rules += ["+config|set"] * (name == "tcl-pubsub")
        for port in ports if is_restricted else []:
            assert redis_cli("-p", port, "acl", "setuser", "default", "-@all", *rules) == "OK\n"
        yield


def kill_in_turn(nodes, ports, stop):
    """Kills a node about every ten seconds, and restarts it after the others have excluded it from the ring."""
    for port in ports * 100:
        if stop.wait(4):
            return
        nodes.kill(port)
        print(f"killed the node at {port}", file=nodes.log, flush=True)
        stop.wait(3)
        nodes.start(port)
        nodes.wait(3)


def run_suite(name, server):
    """Runs a suite and passes its output through. `server` is "shoal", "redis" or "restricted"."""
    directory, command = SUITES[name]
    variables = {**os.environ, "PYTHONPATH": str(HERE), "PYTHONDONTWRITEBYTECODE": "1", "CI": "true", "TERM": "dumb"}
    if server == "shoal":
        variables["LISTED"] = str(listing(name))
    if server != "redis" and name.startswith("tcl"):
        command = command + [word for test in (HERE / "never-end.txt").read_text().splitlines() for word in ("--skiptest", test)]
    if server == "shoal":
        command = command + [word for test, reason in differences(name).items() if reason.startswith("Not run") for word in ("--skiptest", test)]

    with open(WORK / f"{name}.servers.log", "w") as log, Nodes(log) if server == "shoal" else oracles(name, log, server == "restricted") as nodes:
        stop, client_port = threading.Event(), PORTS[name.startswith("cachelib")]
        killing = threading.Thread(target=kill_in_turn, args=(nodes, [port for port in PORTS[:3] if port != client_port], stop))
        if name.endswith("+kills"):
            killing.start()
        directory = next(path for path in WORK.glob(f"{directory}*") if path.is_dir())
        subprocess.run(command, cwd=directory, env=variables, stdin=subprocess.DEVNULL, stderr=subprocess.STDOUT, timeout=900)
        stop.set()
        if killing.is_alive():
            killing.join()


def listing(name):
    return HERE / "lists" / f"{name.split('+')[0]}.txt"


def passed_in(output):
    of_django = re.findall(r"^test\w+ \((cache\.[\w.]+)\)(?:\n.*)? \.\.\. ok$", output, re.M)
    return Counter(of_django + re.findall(r"^\[ok\]: (.*?)(?: \(\d+ ms\))?$", output, re.M))


def output_of(name, server):
    """Runs a suite in its own network namespace."""
    output = subprocess.run(in_namespace("--inside", name, server), stdout=subprocess.PIPE, text=True, errors="replace").stdout
    (WORK / f"{name}.{server}.log").write_text(output)
    return output


def differences(name):
    """Returns the reason for each test of a suite that is known to fail."""
    rows = [line.split(" | ") for line in (HERE / "differences.txt").read_text().splitlines() if " | " in line]
    return {test: reason for suite, test, reason in rows if suite == listing(name).stem}


def published(name):
    """Returns how many tests pass with Redis, need only shoal's commands, and pass with shoal, according to the docs."""
    row = re.search(rf"^\| `{listing(name).stem}` .*\| (\d+) \| (\d+) \| (\d+) \|$", (ROOT / "docs/compatibility.md").read_text(), re.M)
    return [int(count) for count in row.groups()] if row else [None] * 3


def regenerate(name):
    """Rewrites a suite's list, and returns whether the docs have the number of tests that Redis passes."""
    listed = passed_in(output_of(name, "restricted"))
    listing(name).write_text("".join(f"{test}\n" for test in sorted(listed.elements())))
    total = (passed_in(output_of(name, "redis")) | listed).total()
    print(f"{name}: Redis passes {total}, and {listed.total()} with shoal's commands; the docs say {published(name)}", flush=True)
    return total == published(name)[0]


def check(name):
    """Runs a suite and returns whether exactly the known differences failed."""
    started, output = time.time(), output_of(name, "shoal")
    listed, reasons = listing(name).read_text().splitlines(), differences(name)
    # Two tests may have the same name.
    failed = list((Counter(listed) - passed_in(output)).elements())
    faults = [f"{test}: FAILS; see target/redis/{name}.shoal.log" for test in failed if test not in reasons]
    for test, reason in reasons.items():
        if test not in listed or not (test in failed or reason.startswith("It can fail")):
            faults.append(f"{test}: NO LONGER FAILS; remove it from differences.txt")
    counts = [len(listed), sum(test not in reasons for test in listed)]
    if counts != published(name)[1:]:
        faults.append(f"the row in docs/compatibility.md should end with {counts}")

    lines = [f"{name}: {len(listed) - len(failed)} of {len(listed)} pass, in {time.time() - started:.0f} s"]
    lines += [f"  {test}: {reasons[test]}" for test in failed if test in reasons] + [f"  {fault}" for fault in faults]
    # CI does not keep the log file, so print the failures.
    lines += re.findall(r"^(?:\[(?:err|exception)\]|Expected |E  |FAIL|ERROR|\S*Error).*", output, re.M)[:40] if faults else []
    print("\n".join(lines), flush=True)
    return not faults


def main():
    is_oracle, names = "--oracle" in sys.argv, [word for word in sys.argv[1:] if not word.startswith("--")]
    if "--inside" in sys.argv:
        return run_suite(*names)
    fetch()
    if "--fetch" in sys.argv:
        return
    names = [name for name in names or SUITES if not (is_oracle and "+" in name)]
    # Most tests wait for a TTL to expire.
    with ThreadPoolExecutor(3) as threads:
        sys.exit(not all(list(threads.map(regenerate if is_oracle else check, names))))


main()
