"""The comparison of fleets: replicas of a service that is mostly idle."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median, quantiles

from comparison import Comparison, Contender, is_wanted
from processes import Command, start
from programs import RIVER_GO
from servers import Postgres

REPLICAS = [int(count) for count in os.environ.get("REPLICAS", "1,10,30").split(",")]

# All in seconds. During the warm-up, pools grow and statements are prepared.
DURATION = float(os.environ.get("DURATION", 7))
WARM_UP = 5
MEAN_PAUSE = 0.17
PATIENCE = 60

MESSAGES_PER_REPLICA = int((WARM_UP + DURATION) / MEAN_PAUSE) + 2

# A producer's pauses follow from the last two digits of its numbers, so these must differ between producers.
RANGE_OF_NUMBERS = 100_013


@dataclass
class Round:
    """The server's processor time per message, and the delay of each message, in milliseconds."""

    cost: float
    delays: list[float]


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


def measure(postgres: Postgres, replicas: int, producer: Command, worker: Command | None) -> list[Round]:
    total = replicas * MESSAGES_PER_REPLICA
    with postgres.temporary() as env, ExitStack() as stack:
        fleet = Fleet(stack, env)
        producers = []
        for replica in range(replicas):
            if worker:
                fleet.add([*worker, total])
            first = replica * RANGE_OF_NUMBERS
            producers.append(fleet.add([*producer, first + MESSAGES_PER_REPLICA, first]))
        for process in producers:
            process.stdin.close()
            time.sleep(MEAN_PAUSE / replicas)

        time.sleep(WARM_UP)
        began, before = time.time(), postgres.processor_seconds()
        time.sleep(DURATION)
        ended, after = time.time(), postgres.processor_seconds()

        sent, started = fleet.times("sent", total), fleet.times("started", total)
        assert sent.keys() == started.keys(), producer
        if worker:
            effects = f"SELECT count(*) = {total} AND count(DISTINCT n) = {total} FROM effects"
            fleet.wait_until("each message has one effect", lambda: postgres.sql_in(env, effects) == "t")
    delays = [(started[n] - sent[n]) * 1e3 for n in sent if began <= sent[n] < ended]
    return [Round((after - before) * 1e3 / len(delays), delays)]


def summary(rounds: list[Round]) -> list[float]:
    """Returns the median cost, and the median and the 99th percentile of all delays."""
    delays = [delay for one in rounds for delay in one.delays]
    return [median(one.cost for one in rounds), median(delays), quantiles(delays, n=100, method="inclusive")[-1]]


class FleetComparison(Comparison):
    def report(self) -> None:
        (river,) = self.baselines
        headings = ["server's time", "median delay", "99th percentile", "time / River's", "median / River's"]
        print(f"\n{self.title} ({self.unit})")
        print(f"  {'':22}" + "".join(f"{heading:>18}" for heading in headings))
        for one in [river, *self.ours]:
            if one.figures and river.figures:
                figures, baseline = summary(one.figures), summary(river.figures)
                ratios = [figures[0] / baseline[0], figures[1] / baseline[1]]
                print(f"  {one.name:22}" + "".join(f"{figure:18.2f}" for figure in figures + ratios))


def compare(postgres: Postgres, ours: str, replicas: int) -> Comparison:
    def queue(name: str, *program: str | Path) -> Contender[Round]:
        return Contender(name, partial(measure, postgres, replicas, [*program, "produce"], [*program, "work"]))

    relay = [ours, "fleet", "default", "produce-and-relay"]
    own = [
        queue("ours, defaults", ours, "fleet", "default"),
        queue("ours, ordering keys", ours, "fleet", "keys"),
        queue("ours, unprepared", ours, "fleet", "unprepared"),
        Contender("ours, relay", partial(measure, postgres, replicas, relay, None)),
    ]
    wanted = [one for one in own if is_wanted(one.name)]
    river = queue("River, defaults", RIVER_GO, "default")
    return FleetComparison(f"a fleet of {replicas}", wanted, [river], "ms per message")


def cases(stack: ExitStack, ours: str) -> list[Comparison]:
    postgres = Postgres(stack, "-c max_connections=1000")
    comparisons = [compare(postgres, ours, replicas) for replicas in REPLICAS]
    return [comparison for comparison in comparisons if comparison.ours]
