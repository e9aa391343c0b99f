"""Tests watch.py with a real test program. That takes a minute, because only then does the program name slow tests."""

import subprocess
import tempfile
import unittest
from pathlib import Path

from rows import Command, Tier
from run import execute
from watch import count_tests

SKIP = Path("tests/servers/src/skip.rs").read_text()
TESTS = """
#[test] fn passes() {}
#[test] fn skips() { skip("it needs another server") }
#[test] fn hangs() { loop { std::thread::park() } }
"""


def run_line(line: str, patience: float) -> tuple[bool, str]:
    with tempfile.TemporaryDirectory() as folder:
        compiler = ["rustc", "--edition=2024", "--test", "-o", f"{folder}/tests", "-"]
        subprocess.run(compiler, input=SKIP + TESTS, text=True, check=True)
        return execute(Command(Tier.CI, line, patience=patience), ["bash", "-c", line], folder, {})


class Watch(unittest.TestCase):
    def test_hanging_test_is_ended_and_named(self) -> None:
        # The dots keep the row alive for the first minute.
        dots = "for _ in $(seq 60); do sleep 1; echo .; done"
        has_passed, output = run_line(f"./tests --test-threads=2 & {dots}; wait", patience=10)
        self.assertFalse(has_passed)
        self.assertTrue(output.endswith("still running: hangs\n"), output)

    def test_that_does_not_apply_is_skipped(self) -> None:
        has_passed, output = run_line("./tests --test-threads=2 passes; ./tests --test-threads=2 skips", patience=60)
        self.assertTrue(has_passed)
        self.assertIn("test skips ... skipped", output)
        self.assertEqual(count_tests(output), (1, 1))


unittest.main()
