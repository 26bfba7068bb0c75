"""Starts a cluster as a test suite would, with the module in the wheel."""

import subprocess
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

    def test_invalid_flag_is_reported(self):
        with self.assertRaisesRegex(RuntimeError, "--copies"), shoal_cache.cluster(flags=["--copies=0"]):
            pass


unittest.main()
