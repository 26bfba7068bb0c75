"""The Python libraries and the Go service of run.py. Each function yields the checks of one application."""

import asyncio
import contextlib
import http.client
import json
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

URL = "redis://127.0.0.1:6379"
THREADS = ThreadPoolExecutor(4)
JOBS = 2000


def limits():
    from limits import parse, storage, strategies

    def admitted(limiter, name):
        return sum(THREADS.map(lambda _: limiter.hit(parse("5/day"), name), range(12)))

    redis = storage.storage_from_string(URL)
    yield {f"{title} admits 5 of 12": partial(admitted, strategy(redis)) for title, strategy in strategies.STRATEGIES.items()}


def cacheops():
    import django
    from django.conf import settings
    from django.core.management import call_command

    for file in Path().glob("rows.db*"):
        file.unlink()
    options = {"init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF"}
    settings.configure(
        INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "cacheops"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "rows.db", "OPTIONS": options}},
        CACHEOPS_REDIS=URL,
        CACHEOPS={"auth.user": {"ops": "all", "timeout": 600}},
    )
    django.setup()
    call_command("migrate", verbosity=0)
    from django.contrib.auth.models import User

    def stale_rows(name):
        users = [User.objects.create(username=f"{name}-{number}") for number in range(20)]
        cached = lambda: [User.objects.get(pk=user.pk).last_name for user in users]

        def save_all():
            for user in users:
                user.last_name = "new"
                user.save()

        def query(worker):
            # Each query joins the set of those that any save invalidates.
            while not saves.done():
                User.objects.filter(username__gt=f"{worker}{time.monotonic_ns()}").count()

        cached()
        saves = THREADS.submit(save_all)
        list(THREADS.map(query, range(3)))
        saves.result()
        return cached().count("")

    yield {"stale rows after 20 saves beside three readers": stale_rows}


def redisboard():
    import django
    import redis
    from django.conf import settings
    from django.core.management import call_command

    apps = ["admin", "auth", "contenttypes", "sessions", "messages"]
    middleware = ["sessions.middleware.Session", "auth.middleware.Authentication", "messages.middleware.Message"]
    settings.configure(
        INSTALLED_APPS=[*(f"django.contrib.{app}" for app in apps), "redisboard"],
        MIDDLEWARE=[f"django.contrib.{name}Middleware" for name in middleware],
        TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        ALLOWED_HOSTS=["*"],
        ROOT_URLCONF=__name__,
        SECRET_KEY="test",
        STATIC_URL="/static/",
    )
    django.setup()
    call_command("migrate", verbosity=0)
    from django.contrib import admin
    from django.contrib.auth.models import User
    from django.test import Client
    from django.urls import path
    from redisboard.models import RedisServer

    globals()["urlpatterns"] = [path("admin/", admin.site.urls)]
    browser, server = Client(), RedisServer.objects.create(url=URL)
    browser.force_login(User.objects.create_superuser("admin"))
    redis.from_url(URL).hset("profile", "name", "Alice")

    def shows(page, text, _):
        html = browser.get(f"/admin/redisboard/redisserver/{page}").content.decode()
        if text not in html:
            raise LookupError(html[-2000:])
        return True

    pages = {"": "UP", "details/": "used_memory", "inspect/": "UP", "inspect/0/": "profile", "inspect/0/key/profile/": "Alice"}
    yield {f"page /{page} shows {text}": partial(shows, page and f"{server.pk}/{page}", text) for page, text in pages.items()}


def channels():
    from channels_redis.pubsub import RedisPubSubChannelLayer

    sender, *servers = (RedisPubSubChannelLayer(hosts=[URL]) for _ in range(3))

    async def join(server):
        channel = await server.new_channel()
        await server.group_add("room", channel)
        return server, channel

    async def chat(name):
        for number in range(5):
            await sender.group_send("room", {"type": "chat", "text": f"{name}{number}"})
        heard = []
        # A lost message is no error, but a wrong result.
        with contextlib.suppress(asyncio.TimeoutError):
            for server, channel in members * 5:
                heard.append((await asyncio.wait_for(server.receive(channel), 5))["text"].removeprefix(name))
        return "".join(heard)

    with asyncio.Runner() as runner:
        members = [runner.run(join(server)) for server in servers]
        # The layer does not wait for the confirmation of SUBSCRIBE.
        while subprocess.check_output(["redis-cli", "pubsub", "numsub", "asgi__group__room"]).split()[1] != b"2":
            runner.run(asyncio.sleep(0.05))
        yield {"both members hear each message in order": lambda name: runner.run(chat(name))}


def channels_core():
    from channels_redis.core import RedisChannelLayer

    sender, *servers = (RedisChannelLayer(hosts=[URL]) for _ in range(3))

    async def chat(name):
        members = [(server, await server.new_channel()) for server in servers]
        for server, channel in members:
            await server.group_add(name, channel)

        async def listen(server, channel):
            return "".join([(await server.receive(channel))["text"] for _ in range(5)])

        heard = asyncio.gather(*(listen(*member) for member in members))
        for number in range(5):
            await sender.group_send(name, {"type": "chat", "text": str(number)})
        return await asyncio.wait_for(heard, 20)

    with asyncio.Runner() as runner:
        yield {"both members receive each message in order": lambda name: runner.run(chat(name))}


def runs(name):
    """Waits for the jobs that count their runs in the hash `name`. Returns how many have run how often."""
    import redis

    client, deadline = redis.from_url(URL), time.monotonic() + 180
    while client.hlen(name) < JOBS and time.monotonic() < deadline:
        time.sleep(0.2)
    return Counter(map(int, client.hvals(name)))


def rq():
    import redis
    from rq import Queue
    from rq_jobs import count

    def jobs(name):
        last = [Queue(connection=client).enqueue(count, name, number) for number in range(JOBS)][-1]
        return {"last result": last.latest_result(timeout=180).return_value, "runs": runs(name)}

    client = redis.from_url(URL)
    command = [Path(sys.executable).with_name("rq"), "worker", "--quiet"]
    start = lambda: subprocess.Popen(command, cwd=Path(__file__).parent, stdout=sys.stderr, env={"PYTHONDONTWRITEBYTECODE": "1"})
    with start() as first, start() as second:
        yield {f"each of {JOBS} jobs runs once": jobs}
        first.kill()
        second.kill()


def bullmq():
    import redis.asyncio
    from bullmq import Queue, Worker

    async def count(job, _):
        await client.hincrby(job.name, job.data, 1)

    async def start():
        options = {"connection": URL, "prefix": "{bull}"}
        return redis.asyncio.from_url(URL), Queue("jobs", options), Worker("jobs", count, {**options, "concurrency": 4})

    async def jobs(name):
        for number in range(JOBS):
            await queue.add(name, number + 1)
        return await asyncio.to_thread(runs, name)

    with asyncio.Runner() as runner:
        client, queue, worker = runner.run(start())
        yield {f"each of {JOBS} jobs runs once": lambda name: runner.run(jobs(name))}
        runner.run(worker.close(force=True))


def celery():
    from celery import chord
    from tasks import app, count, double, total

    def many(name):
        for number in range(JOBS):
            count.delay(name, number)
        return runs(name)

    def jobs(name):
        result = chord(double.s(name, number) for number in range(10))(total.s())
        return {"sum": result.get(timeout=30), "runs": int(app.backend.client.get(name))}

    command = [sys.executable, "-m", "celery", "--app=tasks", "worker", "--pool=threads", "--concurrency=4", "--loglevel=warning"]
    with subprocess.Popen(command, cwd=Path(__file__).parent, stdout=sys.stderr, env={"PYTHONDONTWRITEBYTECODE": "1"}) as worker:
        yield {"chord of 10 tasks": jobs, f"each of {JOBS} jobs runs once": many}
        worker.kill()


def settled(count, wanted):
    """Returns `count()` once it is `wanted`, or has not changed for 20 s."""
    last, deadline = None, 0
    while (now := count()) != wanted and (now != last or time.monotonic() < deadline):
        last, deadline = now, deadline if now == last else time.monotonic() + 20
        time.sleep(0.2)
    return now


def bullmq_results():
    import redis
    from bullmq import Queue, Worker

    async def answer(*_):
        return "r" * 50_000

    async def jobs(name):
        options = {"connection": URL, "prefix": "{bull}"}
        queue, worker = Queue(name, options), Worker(name, answer, {**options, "concurrency": 4})
        completed = set()
        worker.on("completed", lambda job, _: completed.add(job.id))
        for number in range(1100):
            await queue.add("job", number, {"removeOnComplete": True})
        await asyncio.to_thread(settled, completed.__len__, 1100)
        await worker.close(force=True)
        left = await queue.getJobCounts("wait", "active", "failed")
        await queue.close()
        # Each result is in the stream of events.
        redis.from_url(URL).flushall()
        return {"completed": len(completed), **left}

    yield {"1100 jobs return 50 kB each": lambda name: asyncio.run(jobs(name))}


def celery_countdown():
    from tasks import app, count

    def held(name):
        client = app.backend.client
        command = [sys.executable, "-m", "celery", "--app=tasks", "worker", "--pool=threads", "--loglevel=warning"]
        with subprocess.Popen(command, cwd=Path(__file__).parent, stdout=sys.stderr, env={"PYTHONDONTWRITEBYTECODE": "1"}) as worker:
            for _ in range(1000):
                count.apply_async((name, "a" * 40_000), countdown=3000)
            result = {"held": settled(partial(client.hlen, "unacked"), 1000), "worker runs": worker.poll() is None}
            worker.kill()
        client.flushall()
        return result

    yield {"a worker holds 1000 tasks of 40 kB": held}


def rsyslog():
    import redis

    def shipped(name):
        Path("lines.log").write_text("".join(f"{number:01000}\n" for number in range(50_000)))
        Path("rsyslog.conf").write_text(f"""
            module(load="imfile") module(load="omhiredis")
            template(name="line" type="string" string="%msg%")
            input(type="imfile" file="{Path("lines.log").resolve()}" tag="app" ruleset="ship")
            ruleset(name="ship") {{ action(type="omhiredis" mode="queue" key="{name}" template="line") }}
            global(workDirectory="{tempfile.mkdtemp(dir=Path.cwd())}")
        """)
        with subprocess.Popen(["/usr/sbin/rsyslogd", "-n", "-iNONE", "-f", Path("rsyslog.conf").resolve()], stdout=sys.stderr) as process:
            settled(partial(client.llen, name), 50_000)
            process.kill()
        lines = {int(line) for first in range(0, 51_000, 1000) for line in client.lrange(name, first, first + 999)}
        client.delete(name)
        return len(lines)

    client = redis.from_url(URL)
    yield {"50,000 lines of 1 kB wait in one list": shipped}


def client_cache():
    import redis
    from redis.cache import CacheConfig

    cached, plain = redis.from_url(URL, protocol=3, cache_config=CacheConfig()), redis.from_url(URL)

    def follows(name):
        seen = []
        for change, expected in ((partial(plain.set, value="a"), b"a"), (partial(plain.set, value="b"), b"b"), (plain.delete, None)):
            cached.get(name)
            change(name)
            deadline = time.monotonic() + 10
            while cached.get(name) != expected and time.monotonic() < deadline:
                time.sleep(0.005)
            seen.append(cached.get(name) == expected)
        return seen

    def is_cached(name):
        plain.set(name, "a")
        cached.get(name)
        return any(name in key.redis_keys for key in cached.get_cache().collection)

    yield {"value is cached": is_cached, "cache follows two writes and a delete": follows}


def traefik(binary):
    limit = {"average": 1, "period": "1h", "burst": 5, "sourceCriterion": {"requestHeaderName": "User"}}
    limit["redis"] = {"endpoints": ["127.0.0.1:6379"]}
    router = {"rule": "PathPrefix(`/`)", "service": "ping@internal", "middlewares": ["limit"]}
    Path("routes.yml").write_text(json.dumps({"http": {"routers": {"all": router}, "middlewares": {"limit": {"rateLimit": limit}}}}))

    def status(user):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", 8000)) as connection:
            connection.request("GET", "/", headers={"User": user})
            code = connection.getresponse().status
        if code not in (200, 429):
            raise OSError(f"status {code}")
        return code

    flags = ["--entrypoints.web.address=127.0.0.1:8000", "--ping.manualrouting", "--providers.file.filename=routes.yml"]
    with subprocess.Popen([binary, *flags, "--global.checknewversion=false"], stdout=sys.stderr) as process:
        while process.poll() is None and attempt(status, "probe") != 200:
            time.sleep(0.05)
        yield {"rate limit admits 5 of 12": lambda name: list(THREADS.map(status, [name] * 12)).count(200)}
        process.kill()


def traefik_provider(binary):
    import redis

    def status(path):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", 8000)) as connection:
            connection.request("GET", f"/{path}")
            return connection.getresponse().status

    def follows(name):
        client.set("traefik/http/routers/only/rule", f"Path(`/{name}`)")
        deadline = time.monotonic() + 20
        while attempt(status, name) != 200 and time.monotonic() < deadline:
            time.sleep(0.02)
        return [status(name), status("other")]

    client = redis.from_url(URL)
    client.set("traefik/http/routers/only/service", "ping@internal")
    flags = ["--entrypoints.web.address=127.0.0.1:8000", "--ping.manualrouting", "--providers.redis.endpoints=127.0.0.1:6379"]
    flags += ["--providers.providersThrottleDuration=10ms", "--global.checknewversion=false"]
    with subprocess.Popen([binary, *flags], stdout=sys.stderr) as process:
        yield {"only the changed route is served": follows}
        process.kill()


def attempt(check, name):
    try:
        return check(name)
    except Exception as error:
        return {"error": repr(error)}


for checks in globals()[sys.argv[1]](*sys.argv[2:]):
    for line in sys.stdin:
        results = {title: attempt(check, f"{line.strip()}c{number}") for number, (title, check) in enumerate(checks.items())}
        print(json.dumps(results), flush=True)
