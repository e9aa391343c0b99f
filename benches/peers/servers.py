"""Private servers, which end with the stack that they are given."""

import itertools
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from processes import call, start, wait_for
from programs import ROOT

EMPTY = "template1"


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [one.getsockname()[1] for one in sockets]


class Postgres:
    """Has the default settings, including fsync, except that it makes no checkpoint during a measurement."""

    def __init__(self, stack: ExitStack, more_settings: str = "") -> None:
        self.bin = Path(call("pg_config", "--bindir"))
        self.numbers = itertools.count()
        (self.port,) = free_ports(1)
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="peers-"))
        self.data = Path(folder, "data")
        options = {"cwd": folder}
        if os.geteuid() == 0:
            shutil.chown(folder, "postgres")
            options["user"] = "postgres"
        call(self.bin / "initdb", "-D", "data", "-A", "trust", "-U", "postgres", "-E", "UTF8", "--no-sync", **options)
        settings = f"-p {self.port} -k '' -c listen_addresses=127.0.0.1 -c max_wal_size=4GB {more_settings}"
        call(self.bin / "pg_ctl", "-D", "data", "-o", settings, "-l", "log", "-w", "start", **options)
        stack.callback(call, self.bin / "pg_ctl", "-D", "data", "-m", "immediate", "stop", **options)

    def move_away(self, stack: ExitStack, ours: str) -> None:
        """From now on, clients connect through a proxy that holds each request back for 1 ms."""
        proxy = start(stack, ours, "proxy", self.port, stdout=subprocess.PIPE)
        self.port = int(wait_for(proxy, "port"))

    def sql(self, database: str, *statements: str) -> str:
        return self.sql_in(self.env(database), *statements)

    def sql_in(self, env: dict[str, str], *statements: str) -> str:
        commands = [f"--command={statement}" for statement in statements]
        return call(self.bin / "psql", "-XAtq", "-v", "ON_ERROR_STOP=1", env["DATABASE_URL"], *commands)

    def create(self, template: str = EMPTY, effects: str = "n bigint") -> str:
        """Returns the name of a new database that has the table `effects`."""
        name = f"d{next(self.numbers)}"
        self.sql("postgres", f"CREATE DATABASE {name} TEMPLATE {template}")
        self.sql(name, *([f"CREATE TABLE effects ({effects})"] if template == EMPTY else []), "CHECKPOINT")
        return name

    @contextmanager
    def temporary(self, template: str = EMPTY) -> Iterator[dict[str, str]]:
        name = self.create(template)
        yield self.env(name)
        self.sql("postgres", f"DROP DATABASE {name} WITH (FORCE)")

    def hold_snapshot(self, stack: ExitStack, env: dict[str, str]) -> None:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        session = start(stack, self.bin / "psql", "-XAtq", env["DATABASE_URL"], **pipes)
        print("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 'held';", file=session.stdin, flush=True)
        wait_for(session, "held")

    def processor_seconds(self) -> float:
        """Returns the time of all processes of the server, including those that have ended."""
        main, seconds = (self.data / "postmaster.pid").read_text().split()[0], 0.0
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                fields = (process / "stat").read_text().rpartition(")")[2].split()
                if main in (process.name, fields[1]):
                    # The ticks of `stat` are too coarse for an idle process, but only they count ended children.
                    seconds += int((process / "schedstat").read_text().split()[0]) / 1e9
                    seconds += sum(map(int, fields[13:15])) / os.sysconf("SC_CLK_TCK")
        return seconds

    def env(self, database: str) -> dict[str, str]:
        address = f"127.0.0.1:{self.port}/{database}"
        return {
            **os.environ,
            "DATABASE_URL": f"postgres://postgres@{address}?sslmode=disable",
            "JDBC_URL": f"jdbc:postgresql://{address}?user=postgres&sslmode=disable",
        }


def start_kafka(stack: ExitStack) -> str:
    """Returns the address of a single node."""
    program = shutil.which("kafka-java") or Path(call(ROOT / "scripts/program", "kafka"), "kafka-java")
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="peers-")))
    port, controller = free_ports(2)
    # The delay lets three members join in one rebalance.
    (folder / "server.properties").write_text(f"""
        node.id=0
        process.roles=broker,controller
        controller.listener.names=CONTROLLER
        controller.quorum.voters=0@127.0.0.1:{controller}
        listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}
        advertised.listeners=PLAINTEXT://127.0.0.1:{port}
        log.dirs=data
        log.cleaner.dedupe.buffer.size=2097152
        offsets.topic.num.partitions=1
        offsets.topic.replication.factor=1
        group.initial.rebalance.delay.ms=300
    """)
    cluster = "aW5ib3gtdGVzdC1rYWZrYQ"
    call(program, "kafka.tools.StorageTool", "format", "-t", cluster, "-c", "server.properties", cwd=folder)
    log = stack.enter_context((folder / "log").open("w"))
    server = start(stack, program, "kafka.Kafka", "server.properties", cwd=folder, stdout=log, stderr=log)
    while server.poll() is None:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return f"127.0.0.1:{port}"
        time.sleep(0.2)
    sys.exit((folder / "log").read_text())
