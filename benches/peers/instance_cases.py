"""Compares two of our builds on a single instance that enqueues its own work."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

import fleet_cases
import programs
from comparison import Comparison, Contender, is_wanted
from fleet_cases import FleetComparison, Round
from processes import call
from servers import Postgres

STORES = {"PostgreSQL": "postgres", "Redis": "redis", "SQLite": "sqlite"}
WARM_UP_CHAINS, MEASURED_CHAINS = 2, 5

# Must match the length of `NUMBER_OFFSETS` in mixed.rs.
MIXED_PRODUCERS = 3
BACKGROUND_SUBJECTS = {
    "alone": [],
    "with a saturated route": ["saturated"],
    "with an unknown type": ["unknown"],
    "with both": ["saturated", "unknown"],
}


def cases(stack: ExitStack, ours: str) -> list[Comparison]:
    earlier, postgres = programs.earlier(), Postgres(stack)

    def chain(store: str, program: str) -> list[float]:
        with postgres.temporary() as env:
            lines = call(program, "chain", store, WARM_UP_CHAINS + MEASURED_CHAINS, env=env).splitlines()
        return [float(line.split()[-1]) for line in lines[WARM_UP_CHAINS:]]

    def short(program: str) -> list[Round]:
        return fleet_cases.measure(postgres, 1, [program, "fleet", "default", "produce-and-work"])

    def mixed(subjects: list[str], program: str) -> list[Round]:
        command = [program, "fleet", "default", "mixed", *subjects]
        return fleet_cases.measure(postgres, 1, command, producers_per_instance=MIXED_PRODUCERS)

    def builds(measure: Callable[..., list], *arguments: object) -> list[list[Contender]]:
        sides = {"this commit": ours, "earlier commit": earlier}
        return [[Contender(name, partial(measure, *arguments, program))] for name, program in sides.items()]

    comparisons = [
        *(Comparison(f"a chain of 100 jobs on {name}", *builds(chain, store)) for name, store in STORES.items()),
        FleetComparison("short transactions", *builds(short)),
        *(
            FleetComparison(f"60 ms transactions {name}", *builds(mixed, subjects))
            for name, subjects in BACKGROUND_SUBJECTS.items()
        ),
    ]
    return [comparison for comparison in comparisons if is_wanted(comparison.title)]
