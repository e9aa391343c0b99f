"""Lints the code that `scripts/test ci` does not build. That takes a fraction of the time of a build."""

import sys

from build import Build, packages, read_build
from rows import Tests, Tier
from table import PARTS

rows = [row for rows in PARTS.values() for row in rows if isinstance(row, Tests)]
# The first tier does not count, because it builds its programs without most features.
built = {row.program for row in rows if row.tier is Tier.CI}
programs = {target["name"] for package in packages() for target in package["targets"] if target["kind"] == ["test"]}
tests = [f"--test={name}" for name in sorted(programs - built)]

# With the options of scripts/cargo, the step `api` of the release check reuses the checked libraries.
checked = Build()
read_build(["check", "--quiet", "--keep-going", "--bench=*", "--bins", *tests], checked)
# The profile `test` makes cargo check the unit tests of the commands.
read_build(["check", "--quiet", "--keep-going", "--bins", "--profile=test"], checked)
if checked.has_warnings:
    sys.exit("the compiler or clippy has warned")
