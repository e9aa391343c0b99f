"""Builds the contenders, and returns their commands."""

import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

from processes import Command, call

# The other versions are in java/pom.xml, awa/manifest.toml and river-rust/manifest.toml.
RIVER, PGX, PG_BOSS, PG = "v0.51.2", "v5.13.0", "12.38.1", "8.23.1"

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
BUILD = Path(os.environ.get("PEERS_BUILD") or Path(tempfile.gettempdir(), "inbox-peers")).resolve()
RIVER_GO = BUILD / "river/peer"
AWA = BUILD / "awa/target/release/peer"
RIVER_RUST = BUILD / "river-rust/target/release/peer"


def ours(*more_features: str) -> str:
    if path := os.environ.get("OURS"):
        return path
    features = ",".join(["postgres", "tokio-postgres", *more_features])
    options = ["--no-run", "--message-format=json-render-diagnostics", f"--features={features}"]
    messages = map(json.loads, call("cargo", "bench", "--bench=peers", *options, cwd=ROOT).splitlines())
    return next(message["executable"] for message in messages if message.get("executable"))


def earlier() -> str:
    return os.environ.get("EARLIER") or sys.exit("set EARLIER to a release build of another commit's `peers`")


def node() -> str | Path:
    own = BUILD / "node/bin/node"
    return own if own.exists() else "node"


def pg_boss() -> Command:
    return [node(), BUILD / "pg-boss/main.mjs"]


def java(profile: str, main: str) -> Command:
    # A small heap and the serial collector suit two cores. With the defaults, the heap would grow with the machine.
    options = os.environ.get("JAVA_OPTS", "-Xmx128m -XX:+UseSerialGC").split()
    folder = BUILD / "java" / profile
    return ["java", *options, "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "-cp", f"{folder}:{folder}/*", main]


def copy(name: str) -> Path:
    return shutil.copytree(HERE / name, BUILD / name, dirs_exist_ok=True)


def build() -> None:
    build_queues()
    build_java(copy("java"))


def build_queues() -> None:
    build_river(copy("river"))
    build_pg_boss(copy("pg-boss"))


def build_river(folder: Path) -> None:
    (folder / "go.mod").write_text("module peer\n")
    modules = [f"github.com/riverqueue/river{part}@{RIVER}" for part in ("", "/riverdriver/riverpgxv5")]
    call("go", "get", *modules, f"github.com/jackc/pgx/v5@{PGX}", cwd=folder)
    call("go", "mod", "tidy", cwd=folder)
    call("go", "build", "-buildvcs=false", "-o", "peer", cwd=folder)


def build_pg_boss(folder: Path) -> None:
    if int(call(node(), "-p", "parseInt(process.versions.node)")) < 22:
        channel = ["--override-channels", "-c", "conda-forge"]
        call("micromamba", "create", "-qy", "-p", BUILD / "node", *channel, "nodejs=24")
    options = ["--prefix", ".", "--no-audit", "--no-fund", "--ignore-scripts", "--loglevel=error"]
    call("npm", "install", *options, f"pg-boss@{PG_BOSS}", f"pg@{PG}", cwd=folder)


def build_java(folder: Path) -> None:
    goal = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies"
    for profile, classes in ("spring", ["Spring", "Plain", "Fill"]), ("parallel", ["Parallel"]):
        shutil.rmtree(folder / profile, ignore_errors=True)
        options = ["-DincludeScope=runtime", f"-DoutputDirectory={profile}"]
        call("mvn", "-q", "-B", "-P", profile, goal, *options, cwd=folder)
        sources = [f"{name}.java" for name in ["Billing", *classes]]
        call("javac", "-proc:none", "-cp", f"{profile}/*", "-d", profile, *sources, cwd=folder)


def build_rust() -> None:
    for folder in map(copy, ["awa", "river-rust"]):
        (folder / "manifest.toml").replace(folder / "Cargo.toml")
        call("cargo", "build", "-q", "--release", "--target-dir", "target", cwd=folder)
