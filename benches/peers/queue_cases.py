"""The comparisons in which PostgreSQL is the queue."""

import os
import subprocess
from collections.abc import Callable
from contextlib import ExitStack

from comparison import BATCH, Comparison, Contender, Measure, is_wanted
from processes import Command, call, start, wait_for
from programs import AWA, RIVER_GO, RIVER_RUST, earlier, pg_boss
from servers import EMPTY, Postgres

TOTAL = int(os.environ.get("N", 40_000))

# PostgreSQL plans a prepared statement anew the first five times, on each connection.
TIMED_MESSAGES = range(25, 45)

# The time in which the producer's COMMIT passes the proxy.
PROXY_MILLISECONDS = 1

COMMITS = """SELECT concat_ws(' ', 'committed', n, (extract(epoch FROM pg_xact_commit_timestamp(xmin)) * 1e6)::bigint)
             FROM effects"""


class Queue:
    """Returns measurements, each of which runs in a database of its own."""

    def __init__(self, stack: ExitStack, postgres: Postgres) -> None:
        self.stack = stack
        self.postgres = postgres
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

    def until_handler(self, program: Command) -> Measure:
        def measure() -> list[float]:
            with self.postgres.temporary() as env:
                return delays(self.send_slowly(program, env), "started")

        return measure

    def until_commit(self, program: Command) -> Measure:
        """Asks the server when it has committed each effect, so that no contender has to time that itself."""

        def measure() -> list[float]:
            with self.postgres.temporary() as env:
                lines = self.send_slowly(program, env) + self.postgres.sql_in(env, COMMITS).splitlines()
            return [delay - PROXY_MILLISECONDS for delay in delays(lines, "committed")]

        return measure

    def send_slowly(self, program: Command, env: dict[str, str]) -> list[str]:
        """Returns what a producer and an idle worker have printed."""
        worker = start(self.stack, *program, "listen", TIMED_MESSAGES.stop, env=env, stdout=subprocess.PIPE)
        wait_for(worker, "ready")
        lines = call(*program, "send", TIMED_MESSAGES.stop, env=env).splitlines() + worker.stdout.readlines()
        assert worker.wait() == 0, worker.args
        return lines


def delays(lines: list[str], event: str) -> list[float]:
    """Returns the milliseconds from each message's line `sent` to its line for this event."""
    times = {(words[0], int(words[1])): int(words[2]) for words in map(str.split, lines) if len(words) == 3}
    return [(times[event, n] - times["sent", n]) / 1e3 for n in TIMED_MESSAGES]


def contenders(measures: dict[str, Measure]) -> list[Contender]:
    """Leaves out the peers in Rust that are not built."""
    absent = tuple(name for name, program in (("Awa", AWA), ("River for Rust", RIVER_RUST)) if not program.exists())
    return [Contender(name, measure) for name, measure in measures.items() if not name.startswith(absent)]


def drivers(ours: str) -> dict[str, Command]:
    return {f"ours, {driver}": [ours, driver] for driver in ("sqlx", "tokio-postgres")}


def compare(
    title: str, ours: str, peers: dict[str, Command], measure: Callable[[Command], Measure], **options: str
) -> Comparison:
    sides = [contenders({name: measure(program) for name, program in side.items()}) for side in (drivers(ours), peers)]
    return Comparison(title, *sides, **options)


def enqueue(queue: Queue, ours: str, count: int, size: int) -> Comparison:
    """The peers that deduplicate, as we always do, come first."""
    peers: dict[str, Command] = {
        "River, unique jobs": [RIVER_GO, "unique"],
        "River for Rust, unique jobs": [RIVER_RUST, "unique"],
        "pg-boss, unique ids": pg_boss(),
        # Its fast way for many jobs uses a transaction of its own.
        "Awa, unique jobs": [AWA, "unique" if size == 1 else "copy-unique"],
        "River, no deduplication": [RIVER_GO, "plain"],
    }
    title = f"enqueue, {size:,} per transaction"
    return compare(title, ours, peers, lambda program: queue.rate([*program, "enqueue", count, size]))


def work_singly(queue: Queue, ours: str, count: int) -> Comparison:
    single, river_filler, awa_filler = ("single", count), [RIVER_GO, "plain"], [AWA, "copy"]
    peers = {
        "River, 100 workers": queue.work([RIVER_GO, 100], river_filler, *single),
        "River, 2,000 workers": queue.work([RIVER_GO, 2_000], river_filler, *single),
        "River for Rust, 100 workers": queue.work([RIVER_RUST, 100], river_filler, *single),
        "pg-boss": queue.work(pg_boss(), pg_boss(), *single),
        "Awa, defaults": queue.work([AWA, "default:record"], awa_filler, *single),
        "Awa, 256 workers": queue.work([AWA, "256:record"], awa_filler, *single),
        "by hand": queue.work([ours, "by-hand"], [ours, "sqlx"], *single),
        "by hand, pipelined": queue.work([ours, "by-hand-pipelined"], [ours, "sqlx"], *single),
    }
    programs = drivers(ours) | {
        "sqlx, unchained": [ours, "sqlx-unchained"],
        "tokio-postgres, chained": [ours, "tokio-postgres-chained"],
    }
    own = {name: queue.work(program, [ours, "sqlx"], *single) for name, program in programs.items()}
    return Comparison("work, 1 per transaction, 16 at once", contenders(own), contenders(peers))


def work_serially(queue: Queue, ours: str, count: int) -> Comparison:
    def side(driver: str) -> list[Contender]:
        return [Contender(driver, queue.work([ours, driver], [ours, "sqlx"], "serial", count))]

    return Comparison("work, 1 per transaction, 1 at once", side("sqlx"), side("sqlx-unchained"))


def idle(ours: str, end: str, measure: Callable[[Command], Measure]) -> Comparison:
    peers: dict[str, Command] = {
        "River, defaults": [RIVER_GO, "default"],
        "River, cooldown 2 ms": [RIVER_GO, 100],
        "River for Rust, cooldown 2 ms": [RIVER_RUST, 100],
        "pg-boss, notify": pg_boss(),
        "Awa, defaults": [AWA, "default:record"],
    }
    return compare(f"idle, from another process's commit to {end}", ours, peers, measure, unit="ms")


def distant_cases(stack: ExitStack, ours: str) -> list[Comparison]:
    queue = Queue(stack, Postgres(stack, "-c track_commit_timestamp=on"))
    queue.postgres.move_away(stack, ours)
    comparisons = [
        enqueue(queue, ours, TOTAL // 200, 1),
        work_singly(queue, ours, TOTAL // 10),
        work_serially(queue, ours, TOTAL // 100),
        idle(ours, "the effect's commit", queue.until_commit),
    ]
    return [comparison for comparison in comparisons if is_wanted(comparison.title)]


def drain_cases(stack: ExitStack, ours: str) -> list[Comparison]:
    queue = Queue(stack, Postgres(stack))
    earlier_build = earlier()

    def against_earlier(title: str, measure: Callable[[Command], Measure]) -> Comparison:
        this = Contender("this commit", measure([ours, "sqlx"]))
        other = Contender("the earlier one", measure([earlier_build, "sqlx"]))
        return Comparison(title, [this], [other])

    def work(command: str, count: int, *more: int) -> Callable[[Command], Measure]:
        return lambda program: queue.work(program, program, command, count, *more)

    comparisons = [
        against_earlier("work, 1 per transaction, 16 at once", work("single", TOTAL * 3 // 20)),
        against_earlier(f"work, {BATCH} per transaction, 3 at once", work("batch", TOTAL, BATCH)),
        against_earlier("a relay", lambda program: queue.rate([*program, "publish", TOTAL])),
    ]
    return [comparison for comparison in comparisons if is_wanted(comparison.title)]


def cases(stack: ExitStack, ours: str) -> list[Comparison]:
    queue, sqlx, boss = Queue(stack, Postgres(stack)), [ours, "sqlx"], pg_boss()
    singles = TOTAL * 3 // 20
    single, batch = ("single", singles), ("batch", TOTAL, BATCH)
    comparisons = [
        enqueue(queue, ours, TOTAL // 40, 1),
        enqueue(queue, ours, max(TOTAL // 1_000, 2) * 1_000, 1_000),
        Comparison(
            "16 writers that enqueue",
            [Contender("with wake-up", queue.rate([*sqlx, "writers", TOTAL // 4, "on"]))],
            [Contender("without wake-up", queue.rate([*sqlx, "writers", TOTAL // 4, "off"]))],
        ),
        work_singly(queue, ours, singles),
        work_serially(queue, ours, TOTAL // 40),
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
            contenders({name: queue.work(program, sqlx, *batch) for name, program in drivers(ours).items()}),
            [
                Contender("pg-boss", queue.work(boss, boss, *batch)),
                Contender("by hand", queue.work([ours, "by-hand"], sqlx, *batch)),
            ],
        ),
        idle(ours, "the handler", queue.until_handler),
    ]
    return [comparison for comparison in comparisons if is_wanted(comparison.title)]
