"""A busy process, as ``python -m tests.unit.platform.collecting SCENARIO``. It prints what the collector has done."""

import asyncio
import gc
import json
import sys
import weakref

from zmqagents._platform import collector

TASKS = 4 * collector.BUSY_TASKS
TASK_OBJECTS = 100


class Cycle:
    def __init__(self, content):
        self.content, self.itself = content, self


class Load:
    def __init__(self):
        self.held = []
        self.cycles = weakref.WeakSet()
        self.most_garbage = 0
        """The most finished turns whose cycles still existed."""
        self.full_collections = 0

    def on_collection(self, phase, details):
        self.full_collections += phase == "stop" and details["generation"] == 2

    def grow(self, tasks):
        for _ in range(tasks):
            self.held.append([asyncio.create_task(asyncio.Event().wait()), [[] for _ in range(TASK_OBJECTS)], None])

    def replace_all(self, leave=None):
        """As if each turn had ended, and another had begun."""
        for start in range(0, len(self.held), 250):
            batch = self.held[start : start + 250]
            for held, objects in zip(batch, [[[] for _ in range(TASK_OBJECTS)] for _ in batch], strict=True):
                held[1:] = objects, leave and leave(objects)
                if leave is not None:
                    self.cycles.add(held[2])
            self.most_garbage = max(self.most_garbage, len(self.cycles) - len(self.held))


async def main(scenario):
    if scenario != "untuned":
        collector.postpone_full_collections()
    load = Load()
    load.grow(2 * collector.BUSY_TASKS)
    gc.callbacks.append(load.on_collection)
    load.grow(TASKS - len(load.held))
    if scenario == "configured":
        gc.set_threshold(900)
    elif scenario == "large cycles":
        collector.memory_bytes = lambda: 1 + len(load.cycles) * collector.MAX_TASK_BYTES // 2
    leave = {"cycles": Cycle, "large cycles": lambda _: Cycle(None)}.get(scenario)
    for _ in range(4 if leave else 1):
        load.replace_all(leave)
    json.dump(
        {"full": load.full_collections, "garbage": load.most_garbage / TASKS, "set": gc.get_threshold()}, sys.stdout
    )


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
