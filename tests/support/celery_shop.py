"""A Celery app for tests, and its workers as processes. Each task notes its start in a diary."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import time
import uuid
from pathlib import Path

import psutil
from celery import Celery
from celery.exceptions import Reject
from kombu.common import Broadcast, Queue

import zbroker.celery  # noqa: F401
from support.patience import PATIENCE
from zbroker.testing.nodes import wait_for


def make_app(url, folder, conf):
    app = Celery("shop", broker=url, set_as_current=False)
    app.conf.update(task_acks_late=True, task_queues=[Queue("celery"), Broadcast("everybody")])
    app.conf.update(conf)

    def note(name):
        with Path(folder, "diary").open("a") as diary:
            diary.write(f"{name} {time.time()}\n")

    @app.task(name="press", shared=False)
    def press(name, seconds=0, until=None):
        note(name)
        time.sleep(seconds)
        if until:
            wait_for(Path(folder, until).exists, PATIENCE)
        return name + "!"

    @app.task(name="jam", bind=True, shared=False)
    def jam(self, until=None, countdown=0.1):
        note("jam")
        if until:
            wait_for(Path(folder, until).exists, PATIENCE)
        if self.request.retries < 2:
            raise self.retry(countdown=countdown)
        return "clear"

    @app.task(name="bounce", bind=True, shared=False)
    def bounce(self):
        note("bounce")
        raise Reject(requeue=not self.request.delivery_info["redelivered"])

    @app.task(name="shout", bind=True, shared=False)
    def shout(self):
        self.send_event("task-shouted")

    return app


if "SHOP" in os.environ:
    app = make_app(*json.loads(os.environ["SHOP"]))


class Shop(contextlib.ExitStack):
    """An app in a namespace of its own. Its workers end with it."""

    def __init__(self, servers, folder, options=None, namespace=None, **conf):
        super().__init__()
        self.folder = folder
        self.namespace = namespace or f"shop{uuid.uuid4().hex[:8]}"
        self.queue = f"{self.namespace}.celery"
        self.url = ";".join(f"zbroker://{server}/{self.namespace}" for server in servers.split(","))
        self.conf = {"broker_transport_options": {"settings": {"lease": "2s"}, **(options or {})}, **conf}
        self.app = self.enter_context(make_app(self.url, folder, self.conf))
        self.press = self.app.tasks["press"]
        (folder / "diary").touch()

    def spawn(self, name, *arguments):
        """Starts the program `celery`, whose output `said` returns."""
        path = os.pathsep.join(filter(None, [str(Path(__file__).parents[1]), os.environ.get("PYTHONPATH")]))
        variables = {"SHOP": json.dumps([self.url, str(self.folder), self.conf]), "PYTHONPATH": path}
        command = [sys.executable, "-m", "celery", "-A", "support.celery_shop", *arguments]
        with (self.folder / f"{name}.log").open("w") as output:
            process = subprocess.Popen(
                command, stdout=output, stderr=output, env=os.environ | variables, cwd=self.folder
            )
        self.callback(kill, process)
        return process

    def spawn_worker(self, name, *options):
        return self.spawn(name, "worker", "-n", f"{name}@shop", "-l", "INFO", *options)

    def worker(self, name, *options):
        """Starts a worker, and waits until it is ready."""
        process = self.spawn_worker(name, *options)
        wait_for(lambda: "ready." in self.said(name) or process.poll() is not None, PATIENCE)
        assert process.poll() is None, self.said(name)
        return process

    def said(self, name):
        return (self.folder / f"{name}.log").read_text()

    def diary(self):
        """Returns the name and time of each start of a task."""
        lines = (self.folder / "diary").read_text().split("\n")[:-1]
        return [(name, float(at)) for name, at in map(str.split, lines)]

    def runs(self, name):
        return [at for each, at in self.diary() if each == name]

    def wait_for_runs(self, name, count=1):
        wait_for(lambda: len(self.runs(name)) >= count, PATIENCE, f"run {count} of {name}")

    def wait_until_done(self, admin):
        def is_done():
            queue = admin.describe_queue(self.queue)
            return not (queue.waiting or queue.delayed or queue.leased or queue.incomplete)

        wait_for(is_done, PATIENCE)


def kill(process):
    """Kills a process with its children."""
    if process.poll() is None:
        parent = psutil.Process(process.pid)
        parent.suspend()  # or it could replace a child
        for each in [*parent.children(recursive=True), parent]:
            with contextlib.suppress(psutil.NoSuchProcess):
                each.kill()
    process.wait()
