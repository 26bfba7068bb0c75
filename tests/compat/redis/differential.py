#!/usr/bin/env python3
"""Sends random commands to three nodes and to a real Redis, and compares the replies.

    differential.py [SEED [STEPS]]      SEED defaults to a new one

The commands are those with keys in shoal's COMMAND reply, so a new command is covered without a change here. Their arguments follow
Redis's COMMAND DOCS. The replies may differ only as the table "Replies that differ" in docs/compatibility.md says.

Concurrent clients then run scripts and transactions across slots. Redis must give the same replies when it runs them in some order.
"""

import math
import random
import re
import socket
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from nodes import PORTS, ROOT, WORK, Nodes, fetch_oracle, in_namespace, oracle

KEYS = ["{t}a", "{t}b", "{t}c", "x", "y", "z"]
INTEGERS = [0, 1, 1, 2, 3, 7, -1, -2, -7, 700, 2**31, 2**63 - 1, -(2**63), 2**63, "007", "+1", "1.5", " 1", ""]
STRINGS = ["", "a", "b", "f", "10", "-3", "2.5", str(2**63 - 1), "\0\r\n", "long" * 200]
FLOATS = [0, 1, -1, 0.5, -2.25, "1e3", "inf", "nan", "", "a"]
SCORE_BOUNDS = [0, 0, 1, 2, 50, -1, -1, -3, "(0", "(1", 0.5, "-inf", "+inf", "(inf", "nan"]
NAME_BOUNDS = ["-", "+", "[b", "-", "+", "(b", "[", "[m2", "(m150", "a"]
LEX_KEY = "{t}lex"
# shoal caches no count in the header, so only HyperLogLog commands use these.
HLL_KEYS = ["{t}h1", "{t}h2", "h3"]
IDS = [0, 1, 2, "2-1", "2-2", 5, "7-0", 300, "-", "+", "(2", "(0", "(2-1", "$", f"{2**64 - 1}-{2**64 - 1}", "1-x", ""]
# The command that adds members, for each group of COMMAND DOCS.
FILLS = {"hash": "hset", "list": "rpush", "set": "sadd", "sorted-set": "zadd", "hyperloglog": "pfadd"}
# Commands without keys that are worth comparing.
OTHERS = [["dbsize"], ["dbsize"], ["keys", "*"], ["keys", "{t}?"], ["select", 0], ["select", 0], ["select", 1], ["flushdb"], ["ping"]]
# Runs its arguments as a command. The variants first read another key, or leave the slot.
CALL = "local reply = redis.pcall(unpack(ARGV)) return type(reply) == 'number' and math.abs(reply) > 2^53 and 'large' or reply"
WRAPPERS = [start + CALL for start in ("", "redis.setresp(3) ", "redis.call('exists', '{t}c') ", "redis.call('exists', 'x', '{t}a') ")]


class Error(str):
    """An error reply."""


class Connection:
    """Returns each reply with its type byte, so that a difference in type is a difference."""

    def __init__(self, port, protocol):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=10)
        self.file = self.socket.makefile("rb")
        self.send([["hello", protocol]])

    def send(self, commands):
        words = [[str(word).encode() for word in command] for command in commands]
        self.socket.sendall(b"".join(b"*%d\r\n" % len(all) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in all) for all in words))
        return [self.read() for _ in commands]

    def read(self):
        line = self.file.readline().decode()
        kind, rest = line[0], line[1:-2]
        if kind in "*%~" and rest != "-1":
            return kind, [self.read() for _ in range(int(rest) * (2 if kind == "%" else 1))]
        if kind in "$=" and rest != "-1":
            return kind, self.file.read(int(rest) + 2)[:-2].decode("latin-1")
        return kind, int(rest) if kind in ":*$" else Error(rest) if kind == "-" else rest


def plain(reply):
    kind, value = reply
    if kind == "%":
        return dict(zip(map(plain, value[::2]), map(plain, value[1::2])))
    return [plain(element) for element in value] if isinstance(value, list) else value


class Generator:
    """Generates commands from their documented arguments."""

    def __init__(self, seed, shoal, redis):
        self.random = random.Random(seed)
        rows = [row for row in plain(shoal.send([["command"]])[0]) if row[0] != "watch" and row[6][0] in ("@read", "@write")]
        names = [name for name, _, flags, first_key, *_ in rows if first_key or "movablekeys" in flags]
        docs = plain(redis.send([["command", "docs", *names]])[0])
        print("not in this Redis:", *sorted(set(names) - set(docs)))
        self.grammars, self.group, self.last_ms = [], "string", 0
        for name, doc in sorted(docs.items()):
            for full_name, variant in sorted(doc.get("subcommands", {name: doc}).items()):
                if any(argument["type"] in ("key", "block") for argument in variant.get("arguments", [])):
                    self.grammars.append((full_name.split("|"), variant["arguments"], doc["group"]))
        self.tokens = sorted(set(re.findall(r"'token': '(\w+)'", repr(self.grammars))))

    def command(self):
        command = self.direct()
        # Like later versions of Redis, shoal lets a script pass BLOCK.
        is_wrapped = self.random.random() < 0.1 and "BLOCK" not in command
        return ["eval", self.random.choice(WRAPPERS), 0, *command] if is_wrapped else command

    def direct(self):
        if self.random.random() < 0.03:
            return self.random.choice(OTHERS)
        if self.random.random() < 0.005:
            self.group = self.random.choice([*FILLS, "string", "bitmap", "stream"])
            return ["flushall"]
        if self.group in FILLS and self.random.random() < 0.1:
            return self.fill()
        # Keys of random types would make nearly every reply WRONGTYPE.
        related = [grammar for grammar in self.grammars if grammar[2] in (self.group, "generic")]
        words, arguments, _ = self.random.choice(related if self.random.random() < 0.9 else self.grammars)
        self.name, parts = words[0], {}
        for argument in arguments:
            parts.setdefault(argument["name"], []).extend(self.argument(argument))
        if "numkeys" in parts and self.random.random() < 0.9:
            parts["numkeys"] = [len(parts["key"])]
        command = words + [word for part in parts.values() for word in part]
        if "BYLEX" in command or "lex" in self.name:
            # Redis defines the order of names only among equal scores.
            command[1 + (self.name == "zrangestore")] = LEX_KEY
        if self.name == "lset" and command[2] in (2**63 - 1, -(2**63)):
            # Redis 7.2.4 cuts the index to 32 bits, and overwrites an item.
            command[2] = 700
        if self.name.startswith("x"):
            command = self.for_streams(command)
        if len(words) == 1 and self.random.random() < 0.1:
            # Only words, because a small number could become a TTL that races with the test.
            return self.random.choice([command[:-1], command + [self.random.choice(self.tokens)], command + ["junk"]])
        return command

    def for_streams(self, command):
        """Leaves out what docs/compatibility.md lists under "Streams"."""
        if self.name == "xsetid":
            return [*command[:2], self.random.choice([f"{2**64 - 1}-{2**64 - 1}", "junk"])]
        if self.name == "xread" and self.random.random() < 0.9:
            keys = self.random.sample(KEYS, self.random.choice([1, 1, 2]))
            command[command.index("STREAMS") + 1 :] = keys + [self.value("string", "id") for _ in keys]
        return [{"*": self.value("string", "new-id"), "~": "="}.get(word, word) for word in command]

    def fill(self):
        """Adds members, at times enough to make the collection a tree, or too large for a transaction to copy."""
        choice, key = self.random.choice, self.random.choice(KEYS + [LEX_KEY] * (self.group == "sorted-set"))
        command = [FILLS[self.group], choice(HLL_KEYS) if self.group == "hyperloglog" else key]
        padding = choice(["", "." * 40])
        for _ in range(choice([2, 5, 5, 400, 400])):
            member, score = choice([choice(STRINGS), f"m{self.random.randrange(300)}{padding}"]), 0 if key == LEX_KEY else choice(FLOATS[:7])
            command += {"hash": [member, 1], "sorted-set": [score, member]}.get(self.group, [member])
        return command

    def argument(self, doc):
        flags, choice = doc.get("flags", []), self.random.choice
        if "optional" in flags and self.random.random() < 0.6:
            return []
        words = [doc["token"]] if "token" in doc else []
        for _ in range(choice([1, 1, 2, 3]) if "multiple" in flags else 1):
            if doc["type"] in ("oneof", "block"):
                parts = doc["arguments"] if doc["type"] == "block" else [choice(doc["arguments"])]
                words += [word for part in parts for word in self.argument(part)]
            elif doc["type"] != "pure-token":
                words.append(self.value(doc["type"], doc["name"]))
        return words

    def value(self, kind, name):
        choice = self.random.choice
        if self.name.startswith("pf") and kind == "key":
            return choice(HLL_KEYS + KEYS[:1] * (self.name == "pfcount"))
        if name == "new-id":
            self.last_ms += choice([0, 0, 1])
            return f"{self.last_ms % 9}-*"
        if self.name.startswith("x") and name.lower() in ("id", "start", "end", "threshold"):
            return choice(IDS)
        if self.name == "xread" and name == "milliseconds":
            return choice([1] * 8 + [-1, "soon"])
        if self.name.startswith("bitfield") and name in ("encoding", "offset"):
            return choice(["u1", "u8", "i5", "i16", "u63", "i64", "u64"] if name == "encoding" else [0, 0, 3, 13, "#1", "#70", -1])
        if kind == "unix-time" or "seconds" in name:
            seconds = 100 * self.random.randrange(10, 10**6) + (2 * 10**9 if kind == "unix-time" else 0)
            return choice([seconds * (1000 if "milli" in name else 1)] * 8 + [0, -1, "soon", 2**63])
        if name in ("min", "max", "start", "stop") and self.name[0] == "z":
            return choice(NAME_BOUNDS if "lex" in self.name else SCORE_BOUNDS + NAME_BOUNDS[:3])
        if name in ("weight", "increment") and self.name[0] == "z":
            return choice(FLOATS)
        if name in ("rank", "numkeys"):
            return choice([0, 1, 2, -1, -2, "many"])
        if name in ("count", "cursor", "offset", "destination-db"):
            return choice([0, 0, 0, 1, 1, 2, 15, -1, "many"] + {"count": [-3], "offset": [900, 2**40]}.get(name, []))
        if name == "timeout":
            return choice([0.002] * 8 + [-1, "soon", "1e300"])
        if name == "field":
            return choice(["f", "g", "", "long" * 200])
        return choice({"key": KEYS, "integer": INTEGERS, "double": FLOATS, "pattern": ["*", "f*", "[^f]", ""]}.get(kind, STRINGS))


def unordered(reply, width):
    kind, value = reply
    return (kind, sorted(zip(*[iter(value)] * width))) if isinstance(value, list) else reply


def shape(reply):
    kind, value = reply
    return kind, [shape(element) for element in value] if isinstance(value, list) else value if kind == "-" or value == -1 else None


def as_numbers(reply):
    kind, value = reply
    if isinstance(value, list):
        return kind, [as_numbers(element) for element in value]
    return kind, repr(float(value) + 0) if re.fullmatch(r"-?\d[\d.]*(e[-+]?\d+)?", str(value)) else value


def differ_in_order(name, ours, theirs):
    if name.endswith("scan") and ours[0] == theirs[0] == "*":
        # Each server has its own cursors, so pages are comparable only if both have everything.
        [(ours_cursor, ours), (theirs_cursor, theirs)] = ours[1], theirs[1]
        members = [set(unordered(as_numbers(page), 1 + (name != "sscan"))[1]) for page in (ours, theirs)]
        return not ours_cursor == theirs_cursor == ("$", "0") or members[0] >= members[1]
    width = 2 if name == "hgetall" else name in ("hkeys", "hvals", "keys", "smembers", "sunion", "sinter", "sdiff", "spop")
    return width and unordered(ours, width) == unordered(theirs, width)


def has_fewer_fields(ours, theirs):
    fields = lambda reply: {repr(pair) for pair in zip(reply[1][::2], reply[1][1::2])}
    return ours[0] == theirs[0] and isinstance(ours[1], list) and fields(ours) <= fields(theirs)


def is_close(ours, theirs, **tolerance):
    return ours[0] == theirs[0] and ours[0] in ":$" and math.isclose(float(ours[1]), float(theirs[1]), **tolerance)


def is_refused(reply, code):
    return reply[0] == "-" and reply[1].startswith(code)


# For each row of the table in docs/compatibility.md: whether it explains a difference, and whether the data differs afterwards.
DIFFERENCES = {
    "Order": (differ_in_order, False),
    "Random choices": (lambda name, ours, theirs: ("rand" in name or name == "spop") and shape(ours) == shape(theirs), True),
    "Remaining time": (
        lambda name, ours, theirs: name in ("ttl", "pttl", "expiretime", "pexpiretime")
        and is_close(ours, theirs, abs_tol=2000 if name[0] == "p" else 2)
        and min(ours[1], theirs[1]) > 0,
        False,
    ),
    "Internals": (
        lambda name, ours, theirs: (name in ("object", "memory") and shape(ours) == shape(theirs))
        or (name == "xinfo" and has_fewer_fields(ours, theirs))
        or re.search("UNSUPPORTED (OBJECT FREQ|XINFO|XSETID|consumer groups)", str(ours)),
        False,
    ),
    "Floats": (lambda name, ours, theirs: name.endswith("incrbyfloat") and is_close(ours, theirs, rel_tol=1e-15), True),
    "Scores": (lambda name, ours, theirs: name[0] == "z" and as_numbers(ours) == as_numbers(theirs), False),
    "Limits": (lambda name, ours, theirs: is_refused(ours, "TOOLARGE") and "maximum allowed size" in str(theirs), False),
}


def compare(commands, ours, theirs, counts):
    """Checks the replies to a pipeline. Returns whether the two servers now hold different data."""
    queued = None
    for command, own, their in zip(commands, ours, theirs):
        name = command[3] if command[0] == "eval" and len(command) > 3 else command[0]
        if name == "exec" and isinstance(own[1], list) and isinstance(their[1], list) and len(own[1]) == len(their[1]):
            if compare(queued, own[1], their[1], counts):
                return True
        elif own != their:
            reason = next((reason for reason, (explains, _) in DIFFERENCES.items() if explains(name, own, their)), None)
            assert reason, f"{command!r:.300}\n  shoal: {own!r:.300}\n  Redis: {their!r:.300}"
            counts[reason] += 1
            if DIFFERENCES[reason][1] and "rand" not in name:
                return True
        elif own == ("+", "QUEUED"):
            queued.append(command)
        queued = [] if name == "multi" else queued
        counts["replies"] += 1
    return False


def check_refusals(shoal, redis):
    """Checks that each Redis command that shoal lacks gets an error that clients raise."""
    [ours], [theirs] = (map(plain, server.send([["command", "list"]])) for server in (shoal, redis))
    lacking = sorted({name for name in theirs if "|" not in name} - set(ours))
    replies = shoal.send([[name] for name in lacking])
    swallowed = [name for name, reply in zip(lacking, replies) if not is_refused(reply, "UNSUPPORTED")]
    assert not swallowed, f"list these commands in UNSUPPORTED, in src/resp/commands.rs: {swallowed}"


def atomic_request(choose, name):
    """Returns the commands of a script, a transaction or a multi-key write. Their replies depend only on the data."""
    strings, lists = ["s1", "s2", "s3", "s4"], ["l1", "l2", "l3"]
    (s, t), (l, m) = ([choose(keys), choose(keys)] for keys in (strings, lists))
    writes = [["mset", s, name, t, name], ["msetnx", s, name, t, name], ["del", s, t], ["rename", s, t], ["lmove", l, m, "left", "right"]]
    others = [["append", s, name], ["getset", t, name], ["mget", s, t], ["get", t], ["rpush", l, name * 500], ["lpop", m], ["llen", l]]
    scripts = [
        "local old = redis.call('get', ARGV[1]) or '' redis.call('set', ARGV[2], old:sub(-9) .. ARGV[5]) return old",
        "local key = 's' .. redis.call('llen', ARGV[3]) % 4 + 1 return {redis.call('append', key, ARGV[5]), redis.call('rpush', ARGV[4], key)}",
        "return redis.call('exists', ARGV[1]) == 1 and redis.call('getdel', ARGV[2]) or redis.call('lpop', ARGV[3])",
    ]
    script = ["eval", choose(scripts), 0, s, t, l, m, name]
    transaction = [["multi"], *(choose(writes + others + [script]) for _ in range(choose([2, 3, 5]))), ["exec"]]
    return choose([[script], transaction, transaction, [choose(writes)]])


def run_concurrently(seed, rounds):
    """In each round, every client sends two requests. A depth-first search looks for their order, with Redis as the model."""
    choose, redis, clients = random.Random(seed).choice, Connection(PORTS[3], 2), [Connection(port, 2) for port in PORTS[:3] * 2]
    keys = ["s1", "s2", "s3", "s4", "l1", "l2", "l3"]
    read_all = [["get", key] if key[0] == "s" else ["lrange", key, 0, -1] for key in keys]
    copy_all = lambda source, target: [step for key in keys for step in (["del", target + key], ["copy", source + key, target + key])]

    def timed(client, request):
        return time.monotonic(), request, client.send(request), time.monotonic()

    def finds_order(history, final, visited):
        state, saved = redis.send(read_all), f"saved{len(history)}:"
        if not history or (place := repr((state, [start for start, *_ in history]))) in visited:
            return not history and state == final
        visited.add(place)
        redis.send(copy_all("", saved))
        for index, (start, request, replies, _) in enumerate(history):
            # The history is sorted by its ends. No request comes before one that had ended when it started.
            if start <= history[0][-1]:
                if redis.send(request) == replies and finds_order(history[:index] + history[index + 1 :], final, visited):
                    return True
                redis.send(copy_all(saved, ""))
        return False

    for server in (redis, clients[0]):
        server.send([["flushall"]])
    with ThreadPoolExecutor(len(clients)) as threads:
        for number in range(rounds):
            plans = [[atomic_request(choose, f"{number}{name}{turn}") for turn in "ab"] for name in "ABCDEF"]
            runs = threads.map(lambda client, plan: [timed(client, request) for request in plan], clients, plans)
            history = sorted((call for calls in runs for call in calls), key=lambda call: call[-1])
            if not finds_order(history, clients[0].send(read_all), set()):
                sys.exit(f"no order explains round {number} with seed {seed}:\n" + "\n".join(f"  {call!r:.600}" for call in history))
    print(f"differential: {rounds} rounds of {len(clients)} concurrent clients have an order")


def run(seed, steps):
    clients = [(Connection(port, protocol), Connection(PORTS[3], protocol)) for port in PORTS[:3] for protocol in (2, 3)]
    check_refusals(*clients[0])
    generator, counts, recent = Generator(seed, *clients[1]), Counter(), []
    choose, some = generator.random.choice, lambda: [generator.command() for _ in range(generator.random.randint(1, 6))]

    def send(client, commands):
        recent.append((clients.index(client), commands))
        try:
            is_diverged = compare(commands, *(server.send(commands) for server in client), counts)
        except AssertionError as error:
            history = "".join(f"  client {number}: {[command[:14] for command in commands]}\n".replace("long" * 200, "LONG") for number, commands in recent[-8:])
            sys.exit(f"the replies differ with seed {seed}, after:\n{history}{error}")
        if is_diverged:
            for server in client:
                server.send([["flushall"], ["unwatch"], ["select", 0]])
        return is_diverged

    for script in (ROOT / "tests/compat/redis/scripts.txt").read_text().splitlines()[1:]:
        for client in clients[:2]:
            send(client, [["eval", script, 0]])
    for _ in range(steps):
        client, kind = choose(clients), generator.random.random()
        if kind < 0.1:
            send(client, [["watch", *{choose(KEYS): 0, choose(KEYS): 0}]])
            if not send(choose(clients), [generator.command()]):
                send(client, [["multi"], *some(), choose([["exec"]] * 9 + [["discard"]])])
            send(client, [["unwatch"]])
        elif kind < 0.3:
            # No command is sent twice: whether a repeated `EXPIRE … GT` extends the TTL depends on the clock, in Redis too.
            send(client, [command for _ in range(choose([1, 1, 2])) for command in (["multi"], *some(), ["exec"])])
        else:
            send(client, some() if kind < 0.5 else [generator.command()])
    print(f"differential: seed {seed}, {len(generator.grammars)} commands:", dict(counts))


def compare_events(seed, steps):
    """Sends single commands, and compares the keyspace notifications of each key."""
    servers = [Connection(port, 3) for port in (PORTS[0], PORTS[3])]
    ours, theirs = (Connection(port, 2) for port in (PORTS[1], PORTS[3]))
    for server, subscriber in zip(servers, (ours, theirs)):
        server.send([["flushall"], ["config", "set", "notify-keyspace-events", "AKE"]])
        subscriber.send([["psubscribe", "__keyspace@*"]])

    generator, names = Generator(seed, *servers), set()
    for _ in range(steps):
        command = generator.direct()
        is_diverged = compare([command], *(server.send([command]) for server in servers), Counter())
        messages = [plain(theirs.send([["ping"]])[0])]
        while messages[-1][0] != "pong":
            messages.append(plain(theirs.read()))
        # shoal reports an event of a key once for each command.
        expected = sorted(dict.fromkeys(tuple(message[2:]) for message in messages[:-1]), key=lambda event: event[0])
        try:
            found = sorted((tuple(plain(ours.read())[2:]) for _ in expected), key=lambda event: event[0])
        except TimeoutError:
            found = "fewer"
        if found != expected:
            sys.exit(f"the events differ with seed {seed}, at or just before {command!r:.300}\n  shoal: {found}\n  Redis: {expected}")
        names.update(name for _, name in expected)
        for server in servers * is_diverged:
            server.send([["flushall"]])
    print(f"differential: {len(names)} kinds of keyspace notifications are those of Redis")


def main():
    arguments = [word for word in sys.argv[1:] if word != "--inside"]
    if "--inside" not in sys.argv:
        table = (ROOT / "docs/compatibility.md").read_text().split("### Replies that differ")[1].split("\n#")[0]
        assert re.findall(r"^\| \*\*(.+?)\*\*", table, re.M) == list(DIFFERENCES), "docs/compatibility.md must list the same differences"
        fetch_oracle()
        sys.exit(subprocess.run(in_namespace("--inside", *arguments)).returncode)
    seed, steps = (int(word) for word in [*arguments, *[1, 10_000][len(arguments) :]])
    WORK.mkdir(parents=True, exist_ok=True)
    with open(WORK / "differential.servers.log", "w") as log, Nodes(log), oracle(PORTS[3], log):
        # Redis checks the timeouts of blocked clients only this often.
        Connection(PORTS[3], 2).send([["config", "set", "hz", 500]])
        run(seed, steps)
        run_concurrently(seed, steps // 50)
        compare_events(seed, steps)


main()
