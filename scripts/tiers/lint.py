"""Lints the code that `scripts/test ci` does not build. That takes a fraction of the time of a build."""

import subprocess
import sys

from build import packages
from rows import Tests, Tier
from table import PARTS

rows = [row for rows in PARTS.values() for row in rows if isinstance(row, Tests)]
# The first tier does not count, because it builds its programs without most features.
built = {row.program for row in rows if row.tier is Tier.CI}
programs = {target["name"] for package in packages() for target in package["targets"] if target["kind"] == ["test"]}
tests = [f"--test={name}" for name in sorted(programs - built)]

# The profile `test` makes cargo check the unit tests of the commands.
for targets in (["--bench=*", "--bins", *tests], ["--bins", "--profile=test"]):
    clippy = ["cargo", "clippy", "--quiet", "--locked", "--workspace", "--all-features", "--keep-going"]
    if subprocess.run([*clippy, *targets, "--", "-D", "warnings"], check=False).returncode != 0:
        sys.exit("clippy has failed")
