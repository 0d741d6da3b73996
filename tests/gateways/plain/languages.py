"""Builds and runs the clients in examples/plain."""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import psutil
from support.patience import PATIENCE
from support.tools import missing, need

EXAMPLES = Path(__file__).parents[3] / "examples/plain"


class Language(NamedTuple):
    """`prepare` builds the example, or checks that its binding is installed."""

    prepare: str
    run: str
    has_curve: bool = True


LANGUAGES = {
    "c": Language("cc -Wall -Wextra -Werror client.c -lzmq -o client-c", "./client-c"),
    "cpp": Language("c++ -std=c++17 -Wall -Wextra -Werror client.cpp -lzmq -o client-cpp", "./client-cpp"),
    "javascript": Language("npm install --prefer-offline --no-audit", "node client.js"),
    "ruby": Language("ruby -r ffi-rzmq -e 0", "ruby client.rb"),
    "php": Language("php --ri zmq", "php client.php"),
    "octave": Language("octave-cli --eval 'pkg load zeromq'", "octave-cli client.m"),
    "java": Language("mvn -q dependency:copy-dependencies", "java -cp target/dependency/* Client.java"),
    "go": Language("go build -o client-go client.go", "./client-go", has_curve=False),
    "rust": Language("cargo build --target-dir target", "target/debug/client", has_curve=False),
    "python": Language(f"{sys.executable} -c 'import zmq'", f"{sys.executable} client.py"),
}


def copy_examples(folder):
    return shutil.copytree(EXAMPLES, folder, ignore=shutil.ignore_patterns("target", "node_modules"))


def prepare(language, folder, languages=LANGUAGES):
    program, *arguments = shlex.split(languages[language].prepare)
    done = subprocess.run([need(program), *arguments], cwd=folder, capture_output=True, text=True)
    if done.returncode:
        missing(f"the example in {language} cannot be prepared: {done.stdout}{done.stderr}")


def signal_with_children(pid, number):
    """Signals a node and its plain port, as a fault of their machine would."""
    node = psutil.Process(pid)
    for process in (node, *node.children()):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


class Example:
    """A running example, whose output goes to files. A context manager."""

    def __init__(self, language, folder, key, arguments, output):
        self._command = [*LANGUAGES[language].run.split(), *arguments]
        self._folder = folder
        self._variables = os.environ | {"ZBROKER_KEY": str(key)}
        self._output = output
        self._log = output.with_suffix(".log")

    def __enter__(self):
        with self._output.open("wb") as output, self._log.open("wb") as log:
            self.process = subprocess.Popen(
                self._command,
                cwd=self._folder,
                env=self._variables,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=log,
                bufsize=0,
            )
        return self

    def __exit__(self, *_):
        self.kill()

    def kill(self):
        self.process.kill()
        self.finish()

    def finish(self):
        """Ends the input, and returns the exit status."""
        self.process.stdin.close()
        return self.process.wait(PATIENCE)

    def printed(self):
        """Returns the whole lines of the standard output."""
        return self._output.read_text(encoding="utf-8", errors="replace").split("\n")[:-1]

    def said(self):
        return self._log.read_text(errors="replace")
