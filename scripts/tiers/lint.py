"""Lints the code that `scripts/test ci` does not build. That takes a fraction of the time of a build."""

import os
import sys
from pathlib import Path

from build import Build, packages, read_build
from rows import Tests, Tier
from table import PARTS

rows = [row for rows in PARTS.values() for row in rows if isinstance(row, Tests)]
# The first tier does not count, because it builds its programs without most features.
built = {row.program for row in rows if row.tier is Tier.CI}
programs = {target["name"] for package in packages() for target in package["targets"] if target["kind"] == ["test"]}
tests = [f"--test={name}" for name in sorted(programs - built)]

os.environ["RUSTC_WRAPPER"] = str(Path(__file__).with_name("rustc-without-code").resolve())
checked = Build()
read_build(["build", "--quiet", "--keep-going", "--bench=*", "--bins", *tests], checked)
# These are the unit tests of the commands.
read_build(["test", "--quiet", "--no-run", "--bins"], checked)
if checked.has_warnings:
    sys.exit("the compiler or clippy has warned")
