"""A pytest plugin for `suites.py`: runs only the tests listed in the file $LISTED, and prints each one that passes."""

import os


def pytest_collection_modifyitems(items):
    if path := os.environ.get("LISTED"):
        listed = set(open(path).read().splitlines())
        items[:] = [item for item in items if item.nodeid in listed]


def pytest_terminal_summary(terminalreporter):
    failed = {report.nodeid for report in terminalreporter.stats.get("error", [])}
    for report in terminalreporter.stats.get("passed", []):
        if report.nodeid not in failed:
            terminalreporter.write_line(f"[ok]: {report.nodeid}")
