"""The comparisons from Kafka to PostgreSQL."""

import itertools
import os
import subprocess
from contextlib import ExitStack

from comparison import BATCH, Comparison, Contender, CpuTime, is_wanted
from processes import Command, call, cpu_seconds, peak_mebibytes, start, wait_for
from programs import java
from servers import Postgres, start_kafka

OUT_OF_ORDER = """
    SELECT count(*) FROM (SELECT n, lag(n) OVER (PARTITION BY n % 1000 ORDER BY position) FROM effects) e WHERE lag > n
"""


def cases(stack: ExitStack, ours: str) -> list[Comparison]:
    total, postgres, address = int(os.environ.get("N", 150_000)), Postgres(stack), start_kafka(stack)
    groups = itertools.count()
    sizes = {"batch": total, "keys": max(total // 50, 400)}
    call(*java("spring", "Fill"), address, "batch", 3, sizes["batch"], "keys", 1, sizes["keys"])

    def contender(name: str, topic: str, program: Command) -> Contender:
        """Stays alive for all rounds. It first reads the topic unmeasured, so that a JVM has compiled its code."""
        is_java = program[0] == "java"
        database = postgres.create(effects="n bigint, position bigserial" if topic == "keys" else "n bigint")
        command = [*program, f"kafka-{topic}", address, topic, sizes[topic], BATCH]
        process = start(stack, *command, env=postgres.env(database), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        wait_for(process, "ready")
        peaks: list[float] = []
        cpu_times: list[CpuTime] = []

        def measure() -> list[float]:
            client_before, database_before = cpu_seconds(process), postgres.processor_seconds()
            print(f"group-{next(groups)}", file=process.stdin, flush=True)
            rate = float(wait_for(process, "rate"))
            used = cpu_seconds(process) - client_before, postgres.processor_seconds() - database_before
            cpu_times.append(CpuTime(*(seconds * 1e6 / sizes[topic] for seconds in used)))
            if topic == "keys":
                assert postgres.sql(database, OUT_OF_ORDER) == "0", f"{name} has not kept the order"
            records = "processed" if is_java else "inbox_events, inbox_pending, inbox_checkpoints"
            postgres.sql(database, f"TRUNCATE effects, {records}", "CHECKPOINT")
            peaks.append(peak_mebibytes(process))
            return [rate]

        for _ in range(2 if topic == "batch" and is_java else 1):
            measure()
        cpu_times.clear()
        return Contender(name, measure, lambda: max(peaks), cpu_times=cpu_times)

    drivers: dict[str, Command] = {f"ours, {driver}": [ours, driver] for driver in ("sqlx", "tokio-postgres")}
    batch_peers: dict[str, Command] = {
        "Spring Kafka": java("spring", "Spring"),
        "kafka-clients": java("spring", "Plain"),
        "by hand": [ours, "by-hand"],
    }
    keys_peers = {"parallel-consumer": java("parallel", "Parallel")}
    return [
        Comparison(title, *([contender(name, topic, side[name]) for name in side] for side in (drivers, peers)))
        for title, topic, peers in [
            (f"batches of {BATCH}, 3 partitions, 3 at once", "batch", batch_peers),
            ("1,000 keys in order, 1 partition, 10 ms, 16 at once", "keys", keys_peers),
        ]
        if is_wanted(title)
    ]
