"""The comparisons in which PostgreSQL is the queue."""

import os
import subprocess
from contextlib import ExitStack

from comparison import BATCH, Comparison, Contender, Measure, is_wanted
from processes import Command, call, start, wait_for
from programs import AWA, RIVER_GO, RIVER_RUST, pg_boss
from servers import EMPTY, Postgres


class Queue:
    """Returns measurements, each of which runs in a database of its own."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self.postgres = Postgres(stack)
        self.backlogs: dict[tuple[object, ...], str] = {}

    def rate(self, command: Command, template: str = EMPTY) -> Measure:
        def measure() -> list[float]:
            with self.postgres.temporary(template) as env:
                return [float(call(*command, env=env).split()[-1])]

        return measure

    def work(self, program: Command, filler: Command, command: str, count: int, *more: int) -> Measure:
        """Drains a copy of a backlog that `filler` has written."""

        def measure() -> list[float]:
            key = (*filler, count)
            if key not in self.backlogs:
                backlog = self.backlogs[key] = self.postgres.create()
                call(*filler, "enqueue", count, min(1_000, count // 4), env=self.postgres.env(backlog))
                self.postgres.sql(backlog, "VACUUM ANALYZE")
            return self.rate([*program, command, count, *more], self.backlogs[key])()

        return measure

    def latency(self, program: Command) -> Measure:
        # PostgreSQL plans a prepared statement anew the first five times, on each connection.
        count, warm_up = 45, 25

        def measure() -> list[float]:
            with self.postgres.temporary() as env:
                worker = start(self.stack, *program, "listen", count, env=env, stdout=subprocess.PIPE)
                wait_for(worker, "ready")
                lines = call(*program, "send", count, env=env).splitlines() + worker.stdout.readlines()
                assert worker.wait() == 0, worker.args
            times = {(words[0], int(words[1])): int(words[2]) for words in map(str.split, lines) if len(words) == 3}
            return [(times["started", n] - times["sent", n]) / 1e3 for n in range(warm_up, count)]

        return measure


def contenders(measures: dict[str, Measure]) -> list[Contender]:
    """Leaves out the peers in Rust that are not built."""
    absent = tuple(name for name, program in (("Awa", AWA), ("River for Rust", RIVER_RUST)) if not program.exists())
    return [Contender(name, measure) for name, measure in measures.items() if not name.startswith(absent)]


def cases(stack: ExitStack, ours: str) -> list[Comparison]:
    total, queue, boss = int(os.environ.get("N", 40_000)), Queue(stack), pg_boss()
    drivers: dict[str, Command] = {f"ours, {driver}": [ours, driver] for driver in ("sqlx", "tokio-postgres")}
    sqlx, river_filler = drivers["ours, sqlx"], [RIVER_GO, "plain"]
    awa_filler: Command = [AWA, "copy"]

    def enqueue(count: int, size: int) -> Comparison:
        peers: dict[str, Command] = {
            "River, unique jobs": [RIVER_GO, "unique"],
            "River, no deduplication": [RIVER_GO, "plain"],
            "River for Rust, unique jobs": [RIVER_RUST, "unique"],
            "pg-boss, unique ids": boss,
            # Its fast way for many jobs uses a transaction of its own.
            "Awa, unique jobs": [AWA, "unique" if size == 1 else "copy-unique"],
        }
        sides = [
            contenders({name: queue.rate([*program, "enqueue", count, size]) for name, program in side.items()})
            for side in (drivers, peers)
        ]
        return Comparison(f"enqueue, {size:,} per transaction", *sides)

    single, batch = ("single", total * 3 // 20), ("batch", total, BATCH)
    single_peers = {
        "River, 100 workers": queue.work([RIVER_GO, 100], river_filler, *single),
        "River, 2,000 workers": queue.work([RIVER_GO, 2_000], river_filler, *single),
        "River for Rust, 100 workers": queue.work([RIVER_RUST, 100], river_filler, *single),
        "pg-boss": queue.work(boss, boss, *single),
        "Awa, defaults": queue.work([AWA, "default:record"], awa_filler, *single),
        "Awa, 256 workers": queue.work([AWA, "256:record"], awa_filler, *single),
    }
    idle_peers = {
        "River, defaults": queue.latency([RIVER_GO, "default"]),
        "River, cooldown 2 ms": queue.latency([RIVER_GO, 100]),
        "River for Rust, cooldown 2 ms": queue.latency([RIVER_RUST, 100]),
        "pg-boss, notify": queue.latency(boss),
        "Awa, defaults": queue.latency([AWA, "default:record"]),
    }
    comparisons = [
        enqueue(total // 40, 1),
        enqueue(max(total // 1_000, 2) * 1_000, 1_000),
        Comparison(
            "16 writers that enqueue",
            [Contender("with wake-up", queue.rate([*sqlx, "writers", total // 4, "on"]))],
            [Contender("without wake-up", queue.rate([*sqlx, "writers", total // 4, "off"]))],
        ),
        Comparison(
            "work, 1 per transaction, 16 at once",
            contenders({name: queue.work(program, sqlx, *single) for name, program in drivers.items()}),
            contenders(single_peers),
        ),
        Comparison(
            "settings, 1 per transaction, 16 at once",
            [
                Contender(".prefetch(1_000)", queue.work(sqlx, sqlx, *single, 1_000)),
                Contender("sqlx's default pool", queue.work([ours, "sqlx-default"], sqlx, *single)),
            ],
            [Contender("as in the guide", queue.work(sqlx, sqlx, *single))],
        ),
        # Only River Pro has batches.
        Comparison(
            f"work, {BATCH} per transaction, 3 at once",
            contenders({name: queue.work(program, sqlx, *batch) for name, program in drivers.items()}),
            [Contender("pg-boss", queue.work(boss, boss, *batch))],
        ),
        Comparison(
            "idle, from another process's commit to the handler",
            contenders({name: queue.latency(program) for name, program in drivers.items()}),
            contenders(idle_peers),
            unit="ms",
        ),
    ]
    return [comparison for comparison in comparisons if is_wanted(comparison.title)]
