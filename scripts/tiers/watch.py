"""Ends programs that hang, and reads the output of test programs."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import time
from typing import IO

# Rust's test programs print these.
SLOW = re.compile(r"^test (.+?) has been running for over", re.MULTILINE)
BEGUN = re.compile(r"^test (.+?)(?: - should panic)? \.\.\. ", re.MULTILINE)
ENDED = re.compile(r"^test (.+?)(?: - should panic)? \.\.\. (?:ok|FAILED|ignored)", re.MULTILINE)
TOTALS = re.compile(r"^test result: ok\. (\d+) passed; 0 failed; (\d+) ignored", re.MULTILINE)

# A test that has begun can only pass or fail. So the laws and `inbox_test_servers::skip` print this, and pass.
SKIPPED = re.compile(r"(\S+): (?:law `\S+`|this test) does not apply: ")

# Without this setting, the conformance suite prints one notice for all skipped tests of pending messages.
LIST_SKIPS = {"INBOX_CONFORMANCE_LIST_SKIPS": "1"}


def ends_by_itself(process: subprocess.Popen, log: IO[bytes], patience: float) -> bool:
    """Waits for the process. Kills it if its log has not grown for so many seconds."""
    size = 0
    deadline = time.monotonic() + patience
    while time.monotonic() < deadline:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(timeout=1)
            return True
        new_size = os.fstat(log.fileno()).st_size
        if new_size > size:
            size = new_size
            deadline = time.monotonic() + patience
    for member in family(process.pid):
        with contextlib.suppress(ProcessLookupError):
            os.kill(member, signal.SIGKILL)
    process.wait()
    return False


def family(ancestor: int) -> list[int]:
    """Returns a process and its descendants. Servers have their own process group, and clean up when the test ends."""
    members = [ancestor]
    if not shutil.which("ps"):
        return members
    listing = subprocess.check_output(["ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid="], text=True)
    processes = [tuple(map(int, line.split())) for line in listing.splitlines()]
    # The loop also visits those that it adds.
    for member in members:
        members.extend(child for child, parent, group in processes if parent == member and group == os.getpgrp())
    return members


def running_tests(output: str) -> list[str]:
    """Returns the tests that have run for a minute, and have not ended."""
    # With one thread, the program instead prints each name before it runs that test.
    candidates = SLOW.findall(output) + BEGUN.findall(output)[-1:]
    return sorted(set(candidates) - set(ENDED.findall(output)))


def mark_skipped(output: str) -> str:
    """Corrects the verdict of each test that has said that it does not apply."""
    for notice in reversed(list(SKIPPED.finditer(output))):
        rest = output[notice.end() :].replace(f"test {notice[1]} ... ok", f"test {notice[1]} ... skipped", 1)
        output = output[: notice.end()] + rest
    return output


def count_tests(output: str) -> tuple[int, int]:
    """Returns how many tests have passed, and how many were skipped."""
    totals = TOTALS.findall(output)
    not_applying = len(SKIPPED.findall(output))
    passed = sum(int(passed) for passed, _ in totals)
    ignored = sum(int(ignored) for _, ignored in totals)
    return passed - not_applying, ignored + not_applying
