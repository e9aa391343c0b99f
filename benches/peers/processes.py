"""Runs other programs."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

Command = list[str | int | Path]


def call(*command: str | int | Path, **options: object) -> str:
    """Runs a program to its end, and returns what it has printed."""
    words = [str(word) for word in command]
    return subprocess.run(words, check=True, text=True, stdout=subprocess.PIPE, **options).stdout.strip()


def start(stack: ExitStack, *command: str | int | Path, **options: object) -> subprocess.Popen[str]:
    """Starts a program, which ends with the stack."""
    process = subprocess.Popen([str(word) for word in command], text=True, **options)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


def wait_for(process: subprocess.Popen[str], word: str) -> str:
    """Returns the last word of the next line that begins with `word`."""
    for line in process.stdout:
        if line.startswith(word):
            return line.split()[-1]
    sys.exit(f"{process.args} has failed")


def cpu_seconds(process: subprocess.Popen[str]) -> float:
    """Returns the user and system time of all threads, including those that have exited."""
    fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:13])) / os.sysconf("SC_CLK_TCK")


def peak_mebibytes(process: subprocess.Popen[str]) -> float:
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) / 1024
