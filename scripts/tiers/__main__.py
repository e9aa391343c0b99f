"""Builds and runs the rows of table.py that the arguments choose. scripts/test starts this program."""

import argparse
import re
import sys
import time

from build import build
from rows import Row, Tests, Tier
from run import run_all
from table import PARTS
from watch import count_tests

ROWS = [row for rows in PARTS.values() for row in rows]

# The first tier must not build these. Each takes minutes, needs a C++ compiler, or is an older driver.
SLOW_CRATES = re.compile(r"#(aws-|diesel|lapin|mongodb|rdkafka|sea-orm|sqlx-\w+@0\.8)")


def choose(names: list[str]) -> list[Row]:
    if "all" in names:
        # Unless it has another version of a server, an extra row is a shorter form of another row.
        return [row for row in ROWS if not (isinstance(row, Tests) and row.is_extra and not row.version)]
    chosen = [row for name in names for row in PARTS.get(name, [])]
    if "ci" in names:
        chosen += [row for row in ROWS if row.tier is Tier.CI]
    if not names:
        chosen += [row for row in ROWS if row.tier is Tier.QUICK]
    return list(dict.fromkeys(chosen))


def describe_rest(chosen: list[Row]) -> str:
    partly, wholly = [], []
    for name, rows in PARTS.items():
        left_out = [row for row in rows if row not in chosen]
        if left_out == rows:
            wholly.append(name)
        elif left_out:
            partly.append(name)
    return (
        f"It has left out: {', '.join(wholly)}.\n"
        f"It has run only a part of: {', '.join(partly)}.\n"
        "`scripts/test NAME` runs one of these, and `scripts/test all` runs everything."
    )


def main() -> None:
    known = [*PARTS, "ci", "all"]
    parser = argparse.ArgumentParser("scripts/test", description="Without a name, runs the first tier of the tests.")
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(known))
    parser.add_argument("--needs", action="store_true", help="only print the servers and tools that they need")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.names if name not in known]:
        parser.error(f"there are no tests with the name {unknown[0]!r}; the names are: {', '.join(known)}")
    rows = choose(arguments.names)
    if arguments.needs:
        print(*sorted({need for row in rows for need in row.needs.split()}))
        return

    started = time.monotonic()
    built = build(rows)
    print(f"== built {len(built.crates)} crates in {time.monotonic() - started:.0f} s", flush=True)
    # A heavy row would otherwise wait until all ordinary ones have ended.
    results = run_all(sorted(rows, key=lambda row: (-row.load.value, not row.is_slow)), built)

    failures = [f"== FAILED: {result.row}" for result in results if not result.has_passed]
    if built.has_warnings:
        failures.append("== FAILED: the compiler or clippy has warned; see the output of the build")
    if not arguments.names:
        failures += [f"== FAILED: the first tier builds {crate}" for crate in built.crates if SLOW_CRATES.search(crate)]
    if failures:
        sys.exit("\n".join(failures))
    passed, skipped = count_tests("".join(result.output for result in results))
    print(f"== {passed} tests passed in {time.monotonic() - started:.0f} s, and {skipped} were skipped")
    if not arguments.names:
        print(describe_rest(rows))


main()
