"""Lets contenders take turns, and prints their figures."""

import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from statistics import median
from typing import Generic, TypeVar

BATCH = int(os.environ.get("BATCH", 500))

Measure = Callable[[], list[float]]
Figure = TypeVar("Figure")


def is_wanted(title: str) -> bool:
    return any(part in title for part in os.environ.get("ONLY", "").split("|"))


@dataclass
class CpuTime:
    """One round's CPU time per message, in microseconds."""

    client: float
    database: float


@dataclass
class Contender(Generic[Figure]):
    name: str
    measure: Callable[[], list[Figure]]
    peak_mebibytes: Callable[[], float] | None = None
    figures: list[Figure] = field(default_factory=list)
    cpu_times: list[CpuTime] = field(default_factory=list)


@dataclass
class Comparison:
    title: str
    ours: list[Contender]
    baselines: list[Contender]
    unit: str = "per second"

    def report(self) -> None:
        """Prints a line per contender. That of a baseline ends with each of our medians divided by its own."""
        ours, baselines = ([one for one in side if one.figures] for side in (self.ours, self.baselines))
        print(f"\n{self.title} ({self.unit})")
        print(f"  {'':30}{'median':>10}{'least':>10}{'most':>10}{'MiB':>6}" + "".join(f"{o.name:>22}" for o in ours))
        for one in ours:
            print(self.line(one).rstrip())
        for baseline in baselines:
            ratios = (median(one.figures) / median(baseline.figures) for one in ours)
            print(self.line(baseline) + "".join(f"{ratio:22.2f}" for ratio in ratios))
        if with_cpu := [one for one in ours + baselines if one.cpu_times]:
            print(f"  {'median CPU per message (µs)':30}{'client':>10}{'database':>10}")
            for one in with_cpu:
                client = median(cpu.client for cpu in one.cpu_times)
                database = median(cpu.database for cpu in one.cpu_times)
                print(f"  {one.name:30}{client:10,.1f}{database:10,.1f}")

    def line(self, contender: Contender) -> str:
        figures, digits = contender.figures, 2 if self.unit == "ms" else 0
        numbers = "".join(f"{value:10,.{digits}f}" for value in (median(figures), min(figures), max(figures)))
        peak = f"{contender.peak_mebibytes():.0f}" if contender.peak_mebibytes else ""
        return f"  {contender.name:30}{numbers}{peak:>6}"


def in_turns(comparisons: list[Comparison], rounds: int) -> None:
    """Shuffles each round, so that other load affects all, and so does what a contender leaves the machine to do."""
    start, random = time.monotonic(), Random(0)
    for number in range(rounds):
        for comparison in comparisons:
            contenders = comparison.ours + comparison.baselines
            for contender in random.sample(contenders, len(contenders)):
                contender.figures += contender.measure()
        print(f"round {number + 1} ended after {time.monotonic() - start:.0f} s", file=sys.stderr)
