#!/usr/bin/env python3
"""Runs real applications against Redis, against three nodes, and against three nodes of which the other two are killed in turn.

    run.py [APPLICATION...]     the default is the quick ones; "all" adds the others
    run.py --fetch              only downloads those that are not Debian packages

An application reads the name of a round from stdin, runs its checks on keys with that name, and prints one line of JSON. It maps each
check to what a user would see, or to {"error": text} if the application has raised or logged an error. Every round must show what it
shows with Redis, even if a kill overlaps it.
"""

import contextlib
import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent / "redis"))

from nodes import PORTS, ROOT, Nodes, in_namespace

WORK = ROOT / "target/apps"
PYTHON, TRAEFIK = WORK / "venv/bin/python", WORK / "traefik/bin/traefik"
# redis-py caches only with Redis 7.4 or later, which Debian does not have.
REDIS = WORK / "redis/bin/redis-server"
PACKAGES = ["limits==5.8.0", "channels-redis==4.3.0", "redis==7.4.1", "django==5.2.7", "django-cacheops==7.2", "django-redisboard==9.0.0"]
PACKAGES += ["celery==5.7.0", "rq==3.1.0", "bullmq==3.4.4"]
QUICK = {
    "laravel": ["php", HERE / "laravel.php"],
    "symfony": ["php", HERE / "symfony.php"],
    "shapes": ["php", HERE / "shapes.php"],
    "limits": [PYTHON, HERE / "checks.py", "limits"],
    "cacheops": [PYTHON, HERE / "checks.py", "cacheops"],
    "redisboard": [PYTHON, HERE / "checks.py", "redisboard"],
    "channels": [PYTHON, HERE / "checks.py", "channels"],
    "channels-core": [PYTHON, HERE / "checks.py", "channels_core"],
    "celery": [PYTHON, "-B", HERE / "checks.py", "celery"],
    "sidekiq": ["ruby", HERE / "sidekiq.rb"],
    "rq": [PYTHON, "-B", HERE / "checks.py", "rq"],
    "bullmq": [PYTHON, HERE / "checks.py", "bullmq"],
    "bullmq-results": [PYTHON, HERE / "checks.py", "bullmq_results"],
    "celery-countdown": [PYTHON, "-B", HERE / "checks.py", "celery_countdown"],
    "rsyslog": [PYTHON, HERE / "checks.py", "rsyslog"],
    "client-cache": [PYTHON, HERE / "checks.py", "client_cache"],
    "traefik": [PYTHON, HERE / "checks.py", "traefik", TRAEFIK],
    "traefik-provider": [PYTHON, HERE / "checks.py", "traefik_provider", TRAEFIK],
}
ALL = {**QUICK, "rails": ["ruby", HERE / "rails.rb"]}
# These run with the settings of docs/queues.md, and a killed node is replaced by a new one.
QUEUES = ["celery", "sidekiq", "rq", "bullmq", "bullmq-results", "celery-countdown", "rsyslog"]
# Long enough for a killed node to be declared dead.
DOWN_S = 3


def fetch():
    done, run = WORK / "fetched", lambda *command: subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    if not done.exists() or done.read_text() != str(PACKAGES):
        run(sys.executable, "-m", "venv", WORK / "venv")
        run(PYTHON, "-m", "pip", "--quiet", "--disable-pip-version-check", "install", *PACKAGES)
        run("micromamba", "create", "--quiet", "--yes", "--prefix", WORK / "traefik", "--channel", "conda-forge", "traefik=3.7")
        run("micromamba", "create", "--quiet", "--yes", "--prefix", WORK / "redis", "--channel", "conda-forge", "redis-server>=7.4")
        done.write_text(str(PACKAGES))


@contextlib.contextmanager
def application(name, log):
    """Yields a function that runs one round, and returns its results."""
    with subprocess.Popen(ALL[name], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True, cwd=WORK) as process:

        def run_round():
            print(f"r{time.monotonic_ns()}", file=process.stdin, flush=True)
            line = process.stdout.readline()
            assert line.startswith("{"), f"{name} has crashed: {line}{Path(log.name).read_text()[-2000:]}"
            return json.loads(line)

        yield run_round


def policy(name):
    # Symfony's tag-aware cache refuses a server that may evict its tags.
    return "noeviction" if name in QUEUES else "volatile-lru"


def is_error(result):
    return isinstance(result, dict) and "error" in result


def with_redis(name, log):
    command = [REDIS, "--port", str(PORTS[0]), "--save", "", "--maxmemory-policy", policy(name)]
    with subprocess.Popen(command, stdout=log, cwd=WORK) as redis, contextlib.ExitStack() as stack:
        stack.callback(redis.kill)
        while subprocess.run(["redis-cli", "-p", str(PORTS[0]), "ping"], capture_output=True).returncode:
            time.sleep(0.05)
        return stack.enter_context(application(name, log))()


def kill_in_turn(nodes):
    for port in PORTS[1:3]:
        time.sleep(2)
        nodes.kill(port)
        time.sleep(DOWN_S)
        nodes.start(port)
        nodes.wait(3)


def replace_one(nodes):
    time.sleep(1)
    nodes.kill(PORTS[1])
    time.sleep(DOWN_S)
    nodes.start(PORTS[3])
    nodes.wait(3)


def check(name):
    with open(WORK / f"{name}.log", "w") as log:
        expected = with_redis(name, log)
        assert expected and not any(map(is_error, expected.values())), f"{name} fails with Redis: {expected}"
        is_queue = name in QUEUES
        flags = [f"--eviction-policy={policy(name)}"]
        with Nodes(log, *flags) as nodes, application(name, log) as run_round, ThreadPoolExecutor() as threads:
            rounds, kills = [run_round()], threads.submit(replace_one if is_queue else kill_in_turn, nodes)
            while not kills.done():
                rounds.append(run_round())
            if not is_queue:
                rounds.append(run_round())
    kills.result()
    for results in rounds:
        for title, wanted in expected.items():
            seen = results[title]
            assert seen == wanted, f"{name}: {title}\n  shoal: {seen}\n  Redis: {wanted}"
    lines = "".join(f"  {title}: {json.dumps(result)}\n" for title, result in expected.items())
    print(f"{name}: {len(rounds)} rounds as with Redis, through {'a kill and a join' if is_queue else '2 kills'}\n{lines}", end="")


def main():
    names = [word for word in sys.argv[1:] if not word.startswith("--")]
    if "--inside" in sys.argv:
        return check(names[0])
    fetch()
    if "--fetch" not in sys.argv:
        run = lambda name: subprocess.run(in_namespace("--inside", name), timeout=600).returncode
        sys.exit(any([run(name) for name in (ALL if names == ["all"] else names or QUICK)]))


if __name__ == "__main__":
    main()
