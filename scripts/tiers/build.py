"""Builds the test programs of some rows. Clippy compiles our crates, so that also lints them."""

import json
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

from rows import Row, Tests

UNIT_TESTS = {"lib": "--lib", "bin": "--bins"}


@dataclass(frozen=True)
class Program:
    path: Path
    # Cargo runs a test in the folder of its package.
    folder: Path


@dataclass
class Build:
    # By the names of the package and the program.
    programs: dict[tuple[str, str], list[Program]] = field(default_factory=dict)
    crates: set[str] = field(default_factory=set)
    has_warnings: bool = False


def packages() -> list[dict]:
    """Returns cargo's description of each package of the workspace."""
    command = ["cargo", "metadata", "--no-deps", "--format-version", "1"]
    return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)["packages"]


def program_name(target: dict) -> str:
    """Returns the name of one of cargo's targets in the table."""
    kind = target["kind"][0]
    return target["name"] if kind == "test" else kind


def options(rows: list[Row]) -> list[str]:
    """Returns the options of scripts/cargo that build what the rows need.

    Cargo selects the programs with a name in all packages. So a program of a later tier needs a name of its own.
    """
    tests = [row for row in rows if isinstance(row, Tests)]
    chosen = {(UNIT_TESTS[row.program],) if row.program in UNIT_TESTS else ("--test", row.program) for row in tests}
    if any(row.needs_everything for row in rows):
        chosen |= {("--bin", "inbox"), ("--examples",)}
    else:
        for row in tests:
            chosen.add(("--package", row.package))
            chosen |= {("--features", f"{row.package}/{feature}") for feature in row.features}
            for example in row.examples:
                chosen |= {("--package", "inbox-examples"), ("--example", example)}
                chosen |= {("--features", f"inbox-examples/{feature}") for feature in row.features}
    return [word for option in sorted(chosen) for word in option]


def build(rows: list[Row]) -> Build:
    """Exits if the build fails. Warnings only mark the result, so that the tests still run."""
    result = Build()
    chosen = options(rows)
    if not chosen:
        return result
    # `cargo build` would leave out the unit tests, and `cargo test` would turn the examples into tests.
    tests = [word for word in chosen if word != "--examples"]
    for option in ("--example", "--bin"):
        while option in tests:
            place = tests.index(option)
            del tests[place : place + 2]
    if tests:
        read_build(["test", "--no-run", *tests], result)
    if tests != chosen:
        read_build(["build", *(word for word in chosen if word not in UNIT_TESTS.values())], result)
    return result


def read_build(arguments: list[str], result: Build) -> None:
    names = {package["id"]: package["name"] for package in packages()}
    command = ["scripts/cargo", *arguments, "--message-format", "json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as cargo:
        for line in cargo.stdout:
            event = json.loads(line)
            if event["reason"] == "compiler-message":
                print(event["message"]["rendered"], file=sys.stderr, flush=True)
                result.has_warnings = True
            elif event["reason"] == "compiler-artifact":
                result.crates.add(event["package_id"])
                if event["profile"]["test"] and event["executable"]:
                    program = Program(Path(event["executable"]), Path(event["manifest_path"]).parent)
                    same = result.programs.setdefault((names[event["package_id"]], program_name(event["target"])), [])
                    if program not in same:
                        same.append(program)
    if cargo.returncode != 0:
        sys.exit("the build has failed")
