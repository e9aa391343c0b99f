"""The comparison of fleets: instances of a service that is mostly idle."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median, quantiles

from comparison import Comparison, Contender, is_wanted
from processes import Command, start
from programs import RIVER_GO
from servers import Postgres

INSTANCES = [int(count) for count in os.environ.get("INSTANCES", "1,10,30").split(",")]

# All in seconds. During the warm-up, pools grow and statements are prepared.
DURATION = float(os.environ.get("DURATION", 7))
WARM_UP = 5
MEAN_PAUSE = 0.17
PATIENCE = 60

MESSAGES_PER_PRODUCER = int((WARM_UP + DURATION) / MEAN_PAUSE) + 2

# A producer's pauses follow from the last two digits of its numbers, so these must differ between producers.
RANGE_OF_NUMBERS = 100_013

# From this CPU utilization on, latency mostly measures the wait for a core.
SATURATION = 0.9


@dataclass
class Round:
    """Database CPU time per message and each message's latency, in milliseconds, and the machine's CPU utilization."""

    cpu_time: float
    latencies: list[float]
    utilization: float


class Fleet:
    """Processes that print to one file, and end with the stack."""

    def __init__(self, stack: ExitStack, env: dict[str, str]) -> None:
        self.stack = stack
        self.env = env
        self.output = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="peers-")), "output")
        self.processes: list[subprocess.Popen[str]] = []

    def add(self, command: Command) -> subprocess.Popen[str]:
        """Waits until the process is ready, so that no two create the tables."""
        with self.output.open("a") as output:
            process = start(self.stack, *command, env=self.env, stdin=subprocess.PIPE, stdout=output)
        self.processes.append(process)
        self.wait_until("all are ready", lambda: len(self.lines("ready")) == len(self.processes))
        return process

    def lines(self, event: str) -> list[list[str]]:
        return [line.split() for line in self.output.read_text().splitlines() if line.startswith(event)]

    def times(self, event: str, total: int) -> dict[str, float]:
        """Waits until each message has had the event once, and returns its time in seconds."""
        self.wait_until(f"each message is {event} once", lambda: len(self.lines(event)) == total)
        return {n: int(microseconds) / 1e6 for _, n, microseconds in self.lines(event)}

    def wait_until(self, what: str, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + PATIENCE
        while not condition():
            if time.monotonic() > deadline or any(process.poll() is not None for process in self.processes):
                sys.exit(f"{self.processes[-1].args}: a process or the time has ended before {what}")
            time.sleep(0.01)


def idle_seconds() -> float:
    """Returns the mean time that a core has spent idle or waiting for I/O. Time stolen by the host is not idle."""
    idle, iowait = Path("/proc/stat").read_text().split()[4:6]
    return (int(idle) + int(iowait)) / os.sysconf("SC_CLK_TCK") / os.cpu_count()


def measure(
    postgres: Postgres,
    instances: int,
    producer: Command,
    worker: Command | None = None,
    producers_per_instance: int = 1,
) -> list[Round]:
    """Without a separate `worker`, the `producer` command must also consume."""
    total = instances * producers_per_instance * MESSAGES_PER_PRODUCER
    with postgres.temporary() as env, ExitStack() as stack:
        fleet = Fleet(stack, env)
        producers = []
        for instance in range(instances):
            if worker:
                fleet.add([*worker, total])
            first = instance * RANGE_OF_NUMBERS
            producers.append(fleet.add([*producer, first + MESSAGES_PER_PRODUCER, first]))
        for process in producers:
            process.stdin.close()
            time.sleep(MEAN_PAUSE / instances)

        time.sleep(WARM_UP)
        began, idle_before, cpu_before = time.time(), idle_seconds(), postgres.processor_seconds()
        time.sleep(DURATION)
        ended, idle_after, cpu_after = time.time(), idle_seconds(), postgres.processor_seconds()

        sent, started = fleet.times("sent", total), fleet.times("started", total)
        assert sent.keys() == started.keys(), producer
        if "produce-and-relay" not in producer:
            effects = f"SELECT count(*) = {total} AND count(DISTINCT n) = {total} FROM effects"
            fleet.wait_until("each message has one effect", lambda: postgres.sql_in(env, effects) == "t")
    latencies = [(started[n] - sent[n]) * 1e3 for n in sent if began <= sent[n] < ended]
    utilization = 1 - (idle_after - idle_before) / (ended - began)
    return [Round((cpu_after - cpu_before) * 1e3 / len(latencies), latencies, utilization)]


def summary(rounds: list[Round]) -> list[float]:
    """Returns the median CPU time, and the median and p99 of all latencies."""
    latencies = [latency for one in rounds for latency in one.latencies]
    p99 = quantiles(latencies, n=100, method="inclusive")[-1]
    return [median(one.cpu_time for one in rounds), median(latencies), p99]


@dataclass
class FleetComparison(Comparison):
    # The ratios to print, as pairs of contenders. By default, each of ours is divided by each baseline.
    pairs: list[tuple[Contender[Round], Contender[Round]]] = field(default_factory=list)

    def report(self) -> None:
        print(f"\n{self.title} (ms per message)")
        print(f"  {'':40}{'database CPU':>14}{'median':>14}{'p99':>14}{'utilization':>14}")
        for one in self.baselines + self.ours:
            if one.figures:
                utilizations = [result.utilization for result in one.figures]
                saturated = sum(utilization >= SATURATION for utilization in utilizations)
                mark = f"  saturated in {saturated} of {len(utilizations)} rounds" if saturated else ""
                print(f"{row(one.name, summary(one.figures))}{median(utilizations):14.0%}{mark}")
        for one, baseline in self.pairs or product(self.ours, self.baselines):
            if one.figures and baseline.figures:
                ratios = [a / b for a, b in zip(summary(one.figures), summary(baseline.figures), strict=True)]
                print(row(f"{one.name} / {baseline.name}", ratios))


def row(name: str, figures: list[float]) -> str:
    return f"  {name:40}" + "".join(f"{figure:14.2f}" for figure in figures)


def compare(postgres: Postgres, ours: str, instances: int) -> Comparison:
    def combined(name: str, *command: str | Path) -> Contender[Round]:
        return Contender(name, partial(measure, postgres, instances, list(command)))

    def separate(name: str, *program: str | Path) -> Contender[Round]:
        return Contender(name, partial(measure, postgres, instances, [*program, "produce"], [*program, "work"]))

    river = combined("River", RIVER_GO, "default", "produce-and-work")
    jobs = combined("ours, defaults", ours, "fleet", "default", "produce-and-work")
    relay = combined("ours, relay", ours, "fleet", "default", "produce-and-relay")
    pairs = [
        (jobs, river),
        (combined("ours, ordering keys", ours, "fleet", "keys", "produce-and-work"), river),
        (combined("ours, unprepared", ours, "fleet", "unprepared", "produce-and-work"), river),
        (relay, river),
        (separate("ours, separate", ours, "fleet", "default"), separate("River, separate", RIVER_GO, "default")),
    ]
    if earlier := os.environ.get("EARLIER"):
        pairs.append((jobs, combined("earlier, defaults", earlier, "fleet", "default", "produce-and-work")))
        pairs.append((relay, combined("earlier, relay", earlier, "fleet", "default", "produce-and-relay")))
    pairs = [(one, baseline) for one, baseline in pairs if is_wanted(one.name)]
    own = {one.name: one for one, _ in pairs}
    baselines = {baseline.name: baseline for _, baseline in pairs}
    return FleetComparison(f"a fleet of {instances}", list(own.values()), list(baselines.values()), pairs=pairs)


def cases(stack: ExitStack, ours: str) -> list[Comparison]:
    postgres = Postgres(stack, "-c max_connections=1000")
    comparisons = [compare(postgres, ours, instances) for instances in INSTANCES]
    return [comparison for comparison in comparisons if comparison.ours]
