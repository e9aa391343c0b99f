"""The types of the rows in table.py."""

from dataclasses import dataclass, field
from enum import Enum

# So many ordinary rows run at a time. That is more than there are cores, because their tests mostly wait.
SLOTS = 4


class Tier(Enum):
    """The first command that runs a row."""

    EARLY = "scripts/test early"
    QUICK = "scripts/test"
    CI = ".ci/run"
    ALL = "scripts/test all"


class Load(Enum):
    """What may run beside a row."""

    # Other rows like it.
    ORDINARY = 1
    # Only those that compute. It starts many servers, or publishes at a fixed rate.
    HEAVY = SLOTS
    # Everything. It runs with the lowest priority, and gets the time in which the others wait.
    COMPUTES = 0


@dataclass(frozen=True, kw_only=True)
class Row:
    """Something that runs as one process."""

    # The names for `provide` in scripts/servers, with spaces between them.
    needs: str = ""
    load: Load = Load.ORDINARY
    # Slow rows start first, so that none of them runs alone in the end.
    is_slow: bool = False
    # Whether it needs all features of the workspace, the command `inbox` and the examples.
    needs_everything: bool = False
    # Variables of the environment, as `NAME=VALUE`.
    settings: tuple[str, ...] = ()
    # It hangs if it prints nothing for so many seconds.
    patience: float = 15 * 60


@dataclass(frozen=True)
class Tests(Row):
    """Tests of one test program.

    Of the rows of a program, the first one whose pattern a test's name matches has that test. The last row has no
    pattern, and so has all the rest.
    """

    tier: Tier
    package: str
    # The name of a test program. `lib` and `bin` stand for the unit tests.
    program: str
    pattern: str = ""
    threads: int = 3
    # Unless it needs everything, the features of its package, and the examples that it starts.
    features: tuple[str, ...] = ()
    examples: tuple[str, ...] = ()
    # Whether it repeats tests of other rows with other settings. It then takes no test away from them.
    is_extra: bool = False
    # The name for scripts/program of another version of its server.
    version: str = ""

    def __str__(self) -> str:
        details = [f"/{self.pattern}/" if self.pattern else "", *self.settings, self.version]
        return " ".join(filter(None, [self.package, self.program, *details]))


@dataclass(frozen=True)
class Command(Row):
    """A command line of the shell."""

    tier: Tier
    line: str
    # Many build something quietly.
    patience: float = field(default=45 * 60, kw_only=True)

    def __str__(self) -> str:
        return " ".join([*self.settings, self.line])
