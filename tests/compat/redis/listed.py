"""A pytest plugin for `suites.py`: runs only the tests listed in the file $LISTED, and prints each one that passes.

A test that sends nothing to a server says nothing about it, and is not printed.
"""

import contextlib
import os
import socket
from unittest import mock

import pytest

from nodes import CLUSTER, PORTS

SERVERS = {port + offset for port in PORTS for offset in (0, CLUSTER)}
senders = set()


def pytest_collection_modifyitems(items):
    if path := os.environ.get("LISTED"):
        listed = set(open(path).read().splitlines())
        items[:] = [item for item in items if item.nodeid in listed]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    send = socket.socket.sendall

    def record_and_send(connection, *arguments):
        # The server may have closed the connection.
        with contextlib.suppress(OSError):
            if connection.family != socket.AF_UNIX and connection.getpeername()[1] in SERVERS:
                senders.add(item.nodeid)
        send(connection, *arguments)

    with mock.patch.object(socket.socket, "sendall", record_and_send):
        return (yield)


def pytest_terminal_summary(terminalreporter):
    failed = {report.nodeid for report in terminalreporter.stats.get("error", [])}
    for report in terminalreporter.stats.get("passed", []):
        if report.nodeid in senders - failed:
            terminalreporter.write_line(f"[ok]: {report.nodeid}")
