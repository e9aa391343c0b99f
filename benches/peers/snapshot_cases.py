"""The comparisons in which another session holds a snapshot, as a backup does."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack

from comparison import Comparison, Contender, Measure, is_wanted
from processes import Command, start, wait_for
from programs import AWA
from servers import Postgres

SECONDS = int(os.environ.get("DURATION", 300))
KEYS = 1_000
IDLE_SECONDS = 10


def lasting(postgres: Postgres, command: Command, *, has_snapshot: bool) -> Measure:
    def measure() -> list[float]:
        print(*command[1:], "with a snapshot" if has_snapshot else "", file=sys.stderr)
        with postgres.temporary() as env, ExitStack() as stack:
            if has_snapshot:
                postgres.hold_snapshot(stack, env)
            worker = start(stack, *command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            if has_snapshot and "consumer" in command:
                messages = wait_for(worker, "idle")
                before = postgres.processor_seconds()
                time.sleep(IDLE_SECONDS)
                cores = (postgres.processor_seconds() - before) / IDLE_SECONDS
                print(f"  idle after {messages} messages, the server uses {cores:.3f} cores", file=sys.stderr)
            worker.stdin.close()
            return [float(wait_for(worker, "rate"))]

    return measure


def cases(stack: ExitStack, ours: str) -> list[Comparison]:
    postgres, comparisons = Postgres(stack), []
    for role in "consumer", "relay":
        for keys in 0, KEYS:
            command: Command = [ours, "sqlx", role, SECONDS, keys]
            if earlier := os.environ.get("EARLIER"):
                before = lasting(postgres, [earlier, *command[1:]], has_snapshot=True)
                baselines = [Contender("earlier, with a snapshot", before)]
            else:
                baselines = [Contender("ours without a snapshot", lasting(postgres, command, has_snapshot=False))]
            if (role, keys) == ("consumer", 0) and AWA.exists():
                awa = lasting(postgres, [AWA, "default:record", "lasting", SECONDS], has_snapshot=True)
                baselines.append(Contender("Awa with a snapshot", awa))
            own = Contender("with a snapshot", lasting(postgres, command, has_snapshot=True))
            title = f"{role} with {keys or 'no'} keys, the last fifth of {SECONDS} s"
            comparisons.append(Comparison(title, [own], baselines))
    return [comparison for comparison in comparisons if is_wanted(comparison.title)]
