"""Starts a cluster as a test suite would, with the module in the wheel."""

import socket
import subprocess
import sys
import unittest

import shoal_cache


def redis(node, *command):
    return subprocess.check_output(["redis-cli", "-u", node.redis_url, *command], text=True).strip()


class Fixture(unittest.TestCase):
    def test_cluster_survives_a_kill_and_ends_with_its_block(self):
        with shoal_cache.cluster() as nodes:
            self.assertEqual(redis(nodes[0], "set", "key", "value"), "OK")
            nodes[0].process.kill()
            self.assertEqual(redis(nodes[2], "get", "key"), "value")
        self.assertNotIn(None, [node.process.returncode for node in nodes])

    def test_nodes_exit_when_python_is_killed(self):
        script = "import shoal_cache\nwith shoal_cache.cluster(1) as nodes: input(f'{nodes[0].port}\\n')"
        with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as python:
            with socket.create_connection(("127.0.0.1", int(python.stdout.readline())), timeout=10) as connection:
                # An idle Redis connection has no timeout, so only the node's exit closes it.
                connection.sendall(b"PING\r\n")
                self.assertEqual(connection.recv(64), b"+PONG\r\n")
                python.kill()
                self.assertEqual(connection.recv(64), b"")

    def test_invalid_flag_is_reported(self):
        with self.assertRaisesRegex(RuntimeError, "--copies"), shoal_cache.cluster(flags=["--copies=0"]):
            pass


unittest.main()
