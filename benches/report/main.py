"""Writes docs/benchmarks.md and its charts: `make bench`. The arguments are the command of the Redis benchmark."""

import os
import re
import statistics
import subprocess
import sys
from pathlib import Path

from matplotlib import pyplot

import failover
import restart

HERE = Path(__file__).parent
DOCS = HERE.parent.parent / "docs"
# The rows of the benchmark, and their labels.
CHARTED = {
    "GET": "GET",
    "GET × 16": "GET, 16 in a pipeline",
    "MGET 100, hits": "MGET of 100",
    "SET EX, new key": "SET EX",
    "SET NX EX, new key": "SET NX EX",
    "DEL": "DEL",
    "INCR, 2000 keys": "INCR",
    "INCR, 2000 keys × 16": "INCR, 16 in a pipeline",
    "MULTI INCR EXPIRE EXEC": "MULTI on one key",
    "EVALSHA of a rate limit": "Rate limit script",
    "Mix": "Mix with 76% reads",
}
ROWS = CHARTED | {"EVALSHA × 16": "Rate limit script, 16 in a pipeline", "MULTI of 2 SETs": "MULTI on two slots", "MSET 100": "MSET of 100"}
COLUMNS = {"shoal": "shoal", "With HAProxy": "Redis behind HAProxy", "With `WAIT 1`": "Redis with WAIT 1"}
BLUE, ORANGE, GRAY, RED = "#0072b2", "#e69f00", "#999999", "#d55e00"


def main():
    runs = {
        "shoal: another node": failover.shoal(kills_master=False),
        "shoal: the client's node": failover.shoal(kills_master=True),
        "Redis with Sentinel: the primary": failover.redis_with_sentinel(),
    }
    cpu = table(bench("commands", "--rows", ";".join(ROWS), "--rounds", "7"))
    cluster = table(bench("commands", "--cluster", "valkey-server", "--rows", "GET;SET"))
    ten_nodes = table(bench("commands", "--nodes", "10", "--rows", "GET;SET EX, new key"))
    restarts = restart.measure()
    round_trips = table(bench("round-trips"))
    sizes = re.findall(r"(\d+) and (\d+) B per key", bench("bytes", "--server", "valkey-server"))
    ratios = {row: [ratio(cpu[row][column]) for column in COLUMNS] for row in ROWS}
    outages = [(sum(call.has_failed for call in calls), f"{longest_gap_s(calls):.1f} s") for calls in runs.values()]
    build = output(os.environ["TEST_BINARY"], "--version").strip()
    page = (HERE / "template.md").read_text().format(
        shoal=build,
        pgo="with" if "with PGO" in build else "without",
        pgo_flag=" PGO=1" if "with PGO" in build else "",
        redis=version("redis-server"),
        valkey=version("valkey-server"),
        cores=os.cpu_count(),
        cpu=ratios,
        cpu_rows=markdown([label, *ratios[row]] for row, label in ROWS.items()),
        cluster={row: ratio(cells["shoal ÷ base"]) for row, cells in cluster.items()},
        round_trip_rows=markdown([row, round(float(cells["Round trips"]))] for row, cells in round_trips.items()),
        ten_nodes={row: ratio(cells["shoal ÷ base"]) for row, cells in ten_nodes.items()},
        restart_rows=markdown([name, *(f"{seconds:.1f} s" for seconds in times)] for name, times in restarts.items()),
        sizes=sizes,
        outages=outages,
        outage_rows=markdown([name, *outage, *tail_latencies(calls)] for (name, calls), outage in zip(runs.items(), outages)),
    )
    (DOCS / "benchmarks.md").write_text(page)
    pyplot.rcParams.update({"axes.spines.top": False, "axes.spines.right": False, "savefig.dpi": 120})
    draw_cpu(cpu)
    draw_failover(runs)


def output(*command):
    return subprocess.check_output(command, text=True)


def version(server):
    return re.search(r"v=(\S+)", output(server, "--version"))[1]


def bench(*arguments):
    result = subprocess.run([*sys.argv[1:], *arguments], stdout=subprocess.PIPE, text=True)
    print(result.stdout, flush=True)
    # 2 means that a row has too many round trips, which the page must show too.
    assert result.returncode in (0, 2), "the benchmark has failed"
    return result.stdout


def table(text):
    header, _, *rows = [[cell.strip(" *") for cell in line.split("|")[1:-1]] for line in text.splitlines() if line.startswith("|")]
    return {row[0]: dict(zip(header, row)) for row in rows}


def markdown(rows):
    return "\n".join(f"| {' | '.join(map(str, row))} |" for row in rows)


def ratio(cell):
    return cell if cell == "–" else f"{float(cell):.1f}×"


def longest_gap_s(calls):
    ends = [call.since_kill_s + call.latency_ms / 1000 for call in calls if not call.has_failed]
    return max(later - earlier for earlier, later in zip(ends, ends[1:]))


def tail_latencies(calls):
    """Returns the 99th percentile of the successful calls before the kill, and of those after it."""
    sides = [[call.latency_ms for call in calls if not call.has_failed and (call.since_kill_s >= 0) == is_after] for is_after in (False, True)]
    return [f"{statistics.quantiles(side, n=100, method='inclusive')[-1]:.1f} ms" for side in sides]


def draw_cpu(cpu):
    figure, axes = pyplot.subplots(figsize=(8, 6), layout="constrained")
    for offset, (column, label), color in zip([-0.27, 0, 0.27], COLUMNS.items(), [BLUE, ORANGE, GRAY]):
        bars = {place + offset: float(cpu[row][column]) for place, row in enumerate(CHARTED) if cpu[row][column] != "–"}
        axes.bar_label(axes.barh(list(bars), list(bars.values()), 0.27, label=label, color=color), fmt="%.1f", padding=2, fontsize=8)
    axes.axvline(1, color="black", linewidth=0.6)
    axes.set_yticks(range(len(CHARTED)), CHARTED.values())
    axes.set_xlabel("CPU time ÷ that of Redis with a replica (lower is better)")
    axes.invert_yaxis()
    figure.legend(loc="outside upper center", ncols=3, frameon=False)
    figure.savefig(DOCS / "cpu.png")


def draw_failover(runs):
    figure, panels = pyplot.subplots(len(runs), figsize=(8, 5.5), sharex=True, sharey=True, layout="constrained")
    for axes, (name, calls) in zip(panels, runs.items()):
        for has_failed, marker, color, label in [(False, ".", BLUE, "success"), (True, "x", RED, "error")]:
            chosen = [call for call in calls if call.has_failed == has_failed]
            axes.semilogy([call.since_kill_s for call in chosen], [call.latency_ms for call in chosen], marker, color=color, label=label)
        axes.set_title(f"{name} is killed", loc="left", fontsize=10)
        axes.yaxis.set_major_formatter("{x:g} ms")
    panels[0].legend(frameon=False)
    panels[-1].set_xlabel("Seconds since kill -9")
    figure.savefig(DOCS / "failover.png")


if __name__ == "__main__":
    main()
