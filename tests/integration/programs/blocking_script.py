"""Uses a client before and after forks, publishes from each process, and never closes it. Argument: its settings."""

import gc
import json
import multiprocessing
import os
import sys

from autogen_core import AgentId, TopicId

from zmqagents import BlockingClient

client = BlockingClient(**json.loads(sys.argv[1]))


def work():
    gc.collect()
    client.call(1, AgentId("clerk", "calls"), timeout_s=60)
    for _ in range(200):
        client.publish(1, TopicId("numbers", "events"))


if sys.platform != "win32":
    for _ in ("before the first use", "after it"):
        child = multiprocessing.get_context("fork").Process(target=work)
        child.start()
        work()
        child.join()
        assert child.exitcode == 0
    if pid := os.fork():  # this child runs the interpreter's finalization, as those of gunicorn do
        assert os.waitpid(pid, 0)[1] == 0
work()
