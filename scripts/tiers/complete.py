"""Fails unless each test of each test program belongs to a tier, and CONTRIBUTING.md has each name of the table."""

import re
import sys
from pathlib import Path

from build import packages, program_name
from rows import Tier
from table import PARTS, rows_of_program

# `scripts/release/old-programs` runs the first, once for each released commit. The others are no tests, but
# the judges of `scripts/mutants`.
STARTED_BY_SCRIPTS = {
    ("inbox-system-tests", "released"),
    ("inbox-conformance", "first_failure"),
    ("inbox-sqlite", "first_failure"),
    # Plain `cargo test` runs it.
    ("inbox-system-tests", "sqlite_laws"),
}

# Further to the right, `#[test]` is part of a macro that creates tests in other crates.
UNIT_TEST = re.compile(r"^ *#\[cfg\((all\()?test\b|^ {0,4}#\[(\w+::)?test\b", re.MULTILINE)


def has_tests(target: dict) -> bool:
    if target["kind"] == ["test"]:
        return True
    source = Path(target["src_path"])
    if target["kind"][0] not in ("lib", "bin") or not target["test"]:
        return False
    # A library owns the files of its folder.
    if target["kind"] == ["bin"] and source.with_name("lib.rs").exists():
        return bool(UNIT_TEST.search(source.read_text()))
    return any(UNIT_TEST.search(file.read_text()) for file in source.parent.rglob("*.rs"))


def faults() -> list[str]:
    found = []
    for package in packages():
        for target in filter(has_tests, package["targets"]):
            program = (package["name"], program_name(target))
            rows = rows_of_program(*program)
            if program not in STARTED_BY_SCRIPTS and (not rows or rows[-1].pattern):
                found.append(f"{' '.join(program)} needs a last row without a pattern in scripts/tiers/table.py")
            elif rows and rows[-1].tier is Tier.ALL and any(row.tier is not Tier.ALL for row in rows):
                found.append(f"new tests of {' '.join(program)} would miss CI; let the pattern name the slow tests")
    contributing = Path("CONTRIBUTING.md").read_text()
    found += [f"CONTRIBUTING.md does not have the name `{name}`" for name in PARTS if f"`{name}`" not in contributing]
    return found


if found := faults():
    sys.exit("\n".join(found))
print("each test program belongs to a tier")
