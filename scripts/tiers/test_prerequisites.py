"""Tests that scripts/test says what to install on a machine like a new Mac, which has no flock, apt-get or servers."""

import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

SCRIPT = Path(__file__).resolve().parents[1] / "test"
TOOLS = ["bash", "cargo", "cat", "cc", "dirname", "find", "id", "mkdir", "rm", "sort", "tr"]


def run_on_bare_machine(python_startup: str = "") -> subprocess.CompletedProcess[str]:
    """Runs scripts/test with only TOOLS on the PATH. Each Python process first runs `python_startup`."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for tool in TOOLS:
            (folder / tool).symlink_to(shutil.which(tool))
        (folder / "python3").symlink_to(sys.executable)
        (folder / "sitecustomize.py").write_text(python_startup)
        environment = {"PATH": name, "TMPDIR": name, "PYTHONPATH": name}
        return subprocess.run(
            [SCRIPT], env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
        )


class Prerequisites(unittest.TestCase):
    def test_missing_server_is_named_without_flock(self) -> None:
        result = run_on_bare_machine()
        self.assertEqual(result.returncode, 1)
        self.assertIn("install them, and add their programs to PATH", result.stderr)
        self.assertNotIn("command not found", result.stderr)

    def test_python_3_9_is_rejected_with_advice(self) -> None:
        result = run_on_bare_machine("import sys; sys.version_info = (3, 9, 6)")
        self.assertEqual(result.returncode, 1)
        self.assertIn("need 3.10 or later; install", result.stderr)


if __name__ == "__main__":
    unittest.main()
