"""Runs the manual's examples, and compares their output with what the manual shows.

A `sh` block is one command. In a `console` block, each `$ ` starts a command, and its output follows. Comments direct the test:

    # On n1                first line: the machine, or "every node"
    # Untested: REASON     first line: the block is not run
    # NAME.yaml            first line of a `yaml` block: it is saved under that name
    # exits with code 1    after a command
    # keeps running        after a command: the next one starts once its output has appeared

`deploy/quickstart.sh` uses the programs on the PATH instead of building them. `./test.sh` is skipped: it runs this test.
Every line that the manual shows must be printed, apart from numbers and ids. `...` stands for omitted lines.
With MOONCAKE_WRITE_GOLDEN=1, output that differs is written to the manual instead.
"""

import os
import pty
import re
import shlex
import subprocess
import termios
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

REPO = Path(__file__).resolve().parents[2]
COLUMNS = 100
TIMEOUT_S = 300
FENCE = re.compile(r"^```(sh|console|yaml)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
# In this order: counts of nodes, which must match; times and ids; quantities; other numbers.
VARIABLE = re.compile(
    r"(\b\d/\d\b|\d of \d nodes)|\d{4}-\S+Z|\b[0-9a-f]{7,}(?:-[0-9a-f]{4,})*\b"
    r"|[\d.]+ ?(?:[KMGT]i)?B\b|[\d.]+ ?m?s\b|\d+"
)
QUICKSTART = "deploy/quickstart.sh"
# Turns a machine's name and a script into a command line.
Shell = Callable[[str, str], list[str]]


@dataclass
class Example:
    page: str
    heading: str
    machine: str
    command: str
    output: str = ""


def examples(page: str) -> Iterator[Example]:
    text = (REPO / page).read_text()
    for block in FENCE.finditer(text):
        language, body = block.groups()
        prose = re.sub(r"(?ms)^```.*?^```$", "", text[: block.start()])
        heading = re.findall(r"(?m)^#+ (.*)", prose)[-1]
        first = body.splitlines()[0]
        machine = re.match(r"# On (.*)|", first)[1] or "your workstation"
        if first.startswith(("# Untested: ", "./test.sh")):
            continue
        if language == "sh":
            yield Example(page, heading, machine, body)
        elif language == "console":
            for command, output in COMMAND.findall(body):
                yield Example(page, heading, machine, command, output)
        elif name := re.fullmatch(r"# (\S+\.yaml)", first):
            yield Example(page, heading, machine, f"cat >{name[1]} <<'END'\n{body}END")


def shape(line: str) -> str:
    return " ".join(VARIABLE.sub(lambda match: match[1] or "#", line).split())


def without_build(command: str) -> str:
    """Lets the quickstart run from any directory, with the programs under test."""
    if not command.startswith(QUICKSTART):
        return command
    programs = '$(dirname "$(command -v mooncakectl)")'
    return f"MOONCAKE_BIN={programs} exec {shlex.quote(str(REPO))}/{command}"


class Terminal:
    """A command whose standard output is a terminal. Standard error is a pipe, so it has no progress bars."""

    def __init__(self, argv: list[str]) -> None:
        screen, device = pty.openpty()
        termios.tcsetwinsize(device, (24, COLUMNS))
        self.process = subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=device,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
        os.close(device)
        self.output: list[str] = []
        self.errors: list[str] = []
        self.readers = [
            threading.Thread(target=self.read, args=stream, daemon=True)
            for stream in (
                (screen, self.output),
                (os.dup(self.process.stderr.fileno()), self.errors),
            )
        ]
        for reader in self.readers:
            reader.start()

    def read(self, descriptor: int, lines: list[str]) -> None:
        # A terminal ends with EIO.
        with suppress(OSError), open(descriptor, errors="replace") as stream:
            for line in stream:
                lines.append(line.rstrip().expandtabs())

    def wait(self) -> int:
        code = self.process.wait(TIMEOUT_S)
        for reader in self.readers:
            reader.join(5)
        return code


class Reader:
    """Types examples in order. `export` lasts until the end, on its machine."""

    def __init__(self, shell: Shell, renames: dict[str, str] | None = None) -> None:
        """`renames` replaces text of this test, such as its directory, in all output."""
        self.shell, self.renames = shell, renames or {}
        self.exports: dict[str, str] = {}
        self.running: list[subprocess.Popen] = []

    def text(self, terminal: Terminal, errors: bool = True) -> str:
        lines = terminal.errors * errors + terminal.output
        text = "".join(f"{line}\n" for line in lines)
        for actual, shown in self.renames.items():
            text = text.replace(actual, shown)
        return text

    def missing(self, example: Example, terminal: Terminal) -> list[str]:
        printed = {"", "...", *map(shape, self.text(terminal).splitlines())}
        shown = example.output.splitlines()
        return [line for line in shown if shape(line) not in printed]

    def run(self, example: Example) -> None:
        command, exports = example.command, self.exports.get(example.machine, "")
        print(f"{example.page}: {command.strip()}", flush=True)
        script = f"export NO_COLOR=1\n{exports}{without_build(command)}"
        self.exports[example.machine] = exports + "".join(
            re.findall(r"(?m)^export .*\n", f"{command}\n")
        )
        terminal = Terminal(self.shell(example.machine, script))
        if command.endswith("# keeps running"):
            self.running.append(terminal.process)
            deadline = time.monotonic() + 60
            while self.missing(example, terminal) and time.monotonic() < deadline:
                assert terminal.process.poll() is None, self.text(terminal)
                time.sleep(0.2)
        else:
            expected = int(re.search(r"# exits with code (\d)$|$", command)[1] or 0)
            code = terminal.wait()
            assert code == expected, f"exit code {code}:\n{self.text(terminal)}"
        missing = self.missing(example, terminal)
        if missing and os.environ.get("MOONCAKE_WRITE_GOLDEN"):
            page, head = REPO / example.page, f"$ {command}\n"
            # A command that succeeds has only its progress on standard error.
            printed = self.text(terminal, errors=bool(terminal.process.returncode))
            old, new = head + example.output, head + printed
            page.write_text(page.read_text().replace(old, new, 1))
        else:
            assert not missing, f"{missing} is not in:\n{self.text(terminal)}"

    def close(self) -> None:
        for process in reversed(self.running):
            with suppress(ProcessLookupError):
                os.killpg(process.pid, 15)
            process.wait(TIMEOUT_S)
