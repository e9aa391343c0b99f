"""Runs rows side by side, and prints the output of each when it ends."""

import os
import queue
import re
import subprocess
import tempfile
import threading
import time
from dataclasses import dataclass

from build import Build, Program
from rows import SLOTS, Load, Row, Tests
from table import rows_of_program
from watch import LIST_SKIPS, ends_by_itself, mark_skipped, running_tests

# So many rows compute beside the others.
COMPUTING = 2

# They get so many times their patience, because they wait for the processor and for each other's builds.
PATIENCE_OF_COMPUTING = 3


@dataclass(frozen=True)
class Result:
    row: Row
    has_passed: bool
    output: str
    seconds: float


def run_all(rows: list[Row], build: Build) -> list[Result]:
    """Starts the rows in their order, as far as there is room."""
    waiting = list(rows)
    running: list[Row] = []
    results: list[Result] = []
    ended: queue.Queue[Result] = queue.Queue()
    while waiting or running:
        for row in list(waiting):
            if has_room(row, running):
                print(f"== started: {row}", flush=True)
                waiting.remove(row)
                running.append(row)
                threading.Thread(target=lambda row=row: ended.put(run(row, build)), daemon=True).start()
        result = ended.get()
        running.remove(result.row)
        results.append(result)
        verdict = "passed" if result.has_passed else "FAILED"
        print(f"{result.output}== {verdict} in {result.seconds:.0f} s: {result.row}", flush=True)
    return results


def has_room(row: Row, running: list[Row]) -> bool:
    if row.load is Load.COMPUTES:
        return sum(other.load is Load.COMPUTES for other in running) < COMPUTING
    return sum(other.load.value for other in running) + row.load.value <= SLOTS


def run(row: Row, build: Build) -> Result:
    started = time.monotonic()
    try:
        if isinstance(row, Tests):
            has_passed, output = run_tests(row, build.programs[row.package, row.program])
        else:
            has_passed, output = execute(row, ["bash", "-c", row.line], ".", {})
    # Otherwise, the other threads would wait for this one for ever.
    except Exception as error:
        has_passed, output = False, f"cannot run it: {error!r}\n"
    return Result(row, has_passed, output, time.monotonic() - started)


def run_tests(row: Tests, programs: list[Program]) -> tuple[bool, str]:
    # Clippy's code has larger stack frames than that of rustc.
    settings = {"RUST_MIN_STACK": str(16 * 1024 * 1024)}
    settings["RUST_TEST_THREADS"] = os.environ.get("RUST_TEST_THREADS", str(row.threads))
    if row.version:
        folder = subprocess.run(["scripts/program", row.version], check=True, stdout=subprocess.PIPE, text=True)
        settings["INBOX_TEST_PROGRAMS"] = folder.stdout.strip()
    outcomes = []
    for program in programs:
        if names := tests_of(row, program):
            outcomes.append(execute(row, [str(program.path), "--exact", *names], str(program.folder), settings))
    if not outcomes:
        return False, "this row has no test; correct its pattern in scripts/tiers/table.py\n"
    return all(has_passed for has_passed, _ in outcomes), "".join(output for _, output in outcomes)


def tests_of(row: Tests, program: Program) -> list[str]:
    listing = subprocess.run([program.path, "--list", "--format=terse"], check=True, stdout=subprocess.PIPE, text=True)
    names = [line.removesuffix(": test") for line in listing.stdout.splitlines()]
    candidates = [row] if row.is_extra else rows_of_program(row.package, row.program)

    def owner(name: str) -> Tests | None:
        return next((other for other in candidates if re.search(other.pattern, name)), None)

    return [name for name in names if owner(name) is row]


def execute(row: Row, command: list[str], folder: str, settings: dict[str, str]) -> tuple[bool, str]:
    priority = ["nice", "-n", "19"] if row.load is Load.COMPUTES else []
    patience = row.patience * (PATIENCE_OF_COMPUTING if row.load is Load.COMPUTES else 1)
    # A file, because a server that a test has started would keep a pipe open.
    with tempfile.TemporaryFile() as log:
        process = subprocess.Popen(
            [*priority, "env", *row.settings, *command],
            cwd=folder,
            env=os.environ | LIST_SKIPS | settings,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
        has_ended = ends_by_itself(process, log, patience)
        log.seek(0)
        output = log.read().decode(errors="replace")
    if not has_ended:
        running = ", ".join(running_tests(output)) or "no test"
        output += f"\n== killed after {patience:.0f} s without output; still running: {running}\n"
    return process.returncode == 0, mark_skipped(output)
