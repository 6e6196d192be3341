"""Virtual time, and processes that each have an event loop and an environment of their own.

A loop keeps asyncio's order: callbacks run first in, first out, and an iteration runs only what was ready at its start.
The seed chooses when input arrives, and how long an iteration takes.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import random
from collections import deque
from contextvars import Context
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count

from zmqagents._platform import environment

EPOCH_S = 1_800_000_000  # what a correct wall clock shows when a run begins
CALLBACK_S = 20e-6  # the virtual time that each callback takes


class Kernel:
    """The one clock, and the queue of all that is going to happen. ``trace`` prints a run's story."""

    def __init__(self, seed, trace=None):
        self.seed = seed
        self.now_s = 0.0
        self.skipped_s = 0
        """How far all wall clocks have jumped; see ``days.py``."""
        self.current = None
        """The event loop that is running: a process, or a lender's thread."""
        self.processes = []
        self.callbacks = 0
        self.fingerprint = hashlib.blake2b(digest_size=8)
        """Of every frame, write and note, with its time."""
        self.trace = trace
        self._events = []
        self._serial = count()

    @property
    def wall_s(self):
        """The time since the run began, including skipped days."""
        return self.now_s + self.skipped_s

    def random(self, purpose):
        """A stream of random numbers that no other purpose draws from."""
        return random.Random(f"{self.seed} {purpose}")

    def at(self, when_s, function, *arguments):
        heappush(self._events, (when_s, next(self._serial), function, arguments))

    def after(self, delay_s, function, *arguments):
        self.at(self.now_s + delay_s, function, *arguments)

    def run(self, until_s, max_callbacks):
        events = self._events
        while events and events[0][0] <= until_s and self.callbacks < max_callbacks:
            when_s, _, function, arguments = heappop(events)
            self.now_s = max(self.now_s, when_s)
            function(*arguments)

    def record(self, *parts):
        """Add bytes to the fingerprint."""
        self.fingerprint.update(b"".join((self.now_s.hex().encode(), *parts)))

    def note(self, text):
        """Add a line to the fingerprint and the trace."""
        self.record(text.encode())
        self.show(text)

    def show(self, text):
        """Add a line to the trace."""
        if self.trace is not None:
            self.trace(f"{self.now_s:9.4f} {self.current.name if self.current else '':9} {text}")


@dataclass(eq=False)
class Machine:
    name: str
    address: str
    """From a block for documentation. No packet is ever sent."""
    lag_s: float
    """The mean pause between two iterations of an event loop."""
    skew_s: float = 0.0
    """Of its wall clock."""


class ProcessEnvironment(environment.Environment):
    """What the product reads in place of the operating system."""

    def __init__(self, process):
        self._process = process
        self.entropy = self.random = process.kernel.random(f"entropy of {process.name}")

    def wall_us(self):
        return int((EPOCH_S + self._process.kernel.wall_s + self._process.machine.skew_s) * 1e6)

    def uptime_us(self):
        return int(self._process.time() * 1e6)

    def host_name(self):
        return self._process.machine.name

    def run_in_own_loop(self, main, name):
        return self._process.start_thread(main)


class EventLoop(asyncio.AbstractEventLoop):
    """The event loop of one thread."""

    def __init__(self, kernel, name, machine, its_environment):
        self.kernel = kernel
        self.name = name
        self.machine = machine
        self.is_alive = True
        self.on_death = []
        self.frozen_until_s = 0.0
        """As after SIGSTOP: its sockets don't answer heartbeats either."""
        self.blocked_until_s = 0.0
        """As in a blocking call: only the event loop stands still."""
        self.starved_until_s = 0.0
        """As with too little CPU time: each iteration of the event loop takes ``starved_iteration_s``."""
        self.starved_iteration_s = 0.0
        self._environment = its_environment
        self._pace = kernel.random(f"pace of {name}")
        self._uptime_s = float(self._pace.randrange(1_000, 100_000))
        self._tasks = []
        """All that it ever had. If a killed one were collected, its ``finally`` blocks would run."""
        self._errors = []
        self._ready = deque()
        self._input = []
        self._timers = []
        self._serial = count()
        self._next_iteration_s = math.inf
        self._busy_until_s = 0.0

    @property
    def is_frozen(self):
        return self.kernel.now_s < self.frozen_until_s

    def kill(self):
        if self.is_alive:
            self.is_alive = False
            for callback in self.on_death:
                callback()

    def post(self, callback, *arguments, context=None):
        """Input has arrived, which the next iteration reads."""
        if self.is_alive:
            self._input.append(asyncio.Handle(callback, arguments, self, Context() if context is None else context))
            self._wake(self.kernel.now_s)

    def spawn(self, coroutine):
        """Start a task from outside."""
        self.post(self.create_task, coroutine)

    async def perform(self, coroutine):
        """Run a coroutine here, for a task of another process."""
        caller = self.kernel.current
        if caller is self:
            return await coroutine
        ended = caller.create_future()

        def start():
            self.create_task(coroutine).add_done_callback(lambda task: caller.post(ended.set_result, task))

        self.post(start)
        return (await ended).result()

    def unhandled(self):
        """The exceptions of callbacks, and those of tasks that nobody has looked at."""
        # The run or the process may have ended just before a task's waiter was woken.
        announced = {id(argument) for handle in self._ready for argument in handle._args or ()}
        # A ``gather`` that returns exceptions looks at them only when its last task has ended.
        gathered = {id(child) for task in self._tasks for child in getattr(task._fut_waiter, "_children", ())}
        awaited = announced | gathered
        ignored = (task for task in self._tasks if task.done() and task._log_traceback and id(task) not in awaited)
        return [*self._errors, *(task.exception() for task in ignored)]

    def _wake(self, when_s):
        when_s = max(when_s, self._busy_until_s)
        if when_s < self._next_iteration_s:
            self._next_iteration_s = when_s
            self.kernel.at(when_s, self._iterate, when_s)

    def _iterate(self, when_s):
        if when_s != self._next_iteration_s or not self.is_alive:  # an earlier wake-up has taken its place
            return
        kernel, ready, timers = self.kernel, self._ready, self._timers
        self._next_iteration_s = math.inf
        if (resumes_s := max(self.frozen_until_s, self.blocked_until_s)) > kernel.now_s:
            self._wake(resumes_s)
            return
        ready.extend(self._input)
        self._input.clear()
        due_s = self.time() + 1e-9  # rounding must not make a timer miss its own wake-up
        while timers and timers[0][0] <= due_s:
            ready.append(heappop(timers)[2])
        self._run_ready()
        self._busy_until_s = kernel.now_s + self._pace.expovariate(1 / self.machine.lag_s)
        if kernel.now_s < self.starved_until_s:
            self._busy_until_s += self.starved_iteration_s
        while timers and timers[0][2].cancelled():
            heappop(timers)
        if ready or self._input:
            self._wake(kernel.now_s)
        elif timers:
            self._wake(timers[0][0] - self._uptime_s)

    def _run_ready(self):
        kernel, ready = self.kernel, self._ready
        kernel.current = self
        environment.current = self._environment
        asyncio._set_running_loop(self)
        for _ in range(len(ready)):
            handle = ready.popleft()
            if self.is_alive and not handle._cancelled:  # a handler may have killed it
                handle._run()
                kernel.now_s += CALLBACK_S
                kernel.callbacks += 1
        asyncio._set_running_loop(None)
        kernel.current = None

    # -- what asyncio calls ------------------------------------------------------------------------------------

    def time(self):
        return self.kernel.now_s + self._uptime_s

    def call_soon(self, callback, *args, context=None):
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        if self.kernel.current is not self:
            self._wake(self.kernel.now_s)
        return handle

    call_soon_threadsafe = call_soon

    def call_later(self, delay, callback, *args, context=None):
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(self, when, callback, *args, context=None):
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        heappush(self._timers, (when, next(self._serial), timer))
        return timer

    def _timer_handle_cancelled(self, handle):
        pass

    def create_future(self):
        return asyncio.Future(loop=self)

    def create_task(self, coro, **options):
        self._tasks.append(task := asyncio.Task(coro, loop=self, **options))
        return task

    def is_running(self):
        return True

    def is_closed(self):
        return False

    def get_task_factory(self):
        return None

    def get_debug(self):
        return False

    def call_exception_handler(self, context):
        if self.is_alive:
            self._errors.append(context.get("exception") or RuntimeError(context["message"]))


class Process(EventLoop):
    """A process and its main event loop. Its other threads die and freeze with it, but are not blocked with it."""

    def __init__(self, kernel, name, machine):
        self.kernel, self.name = kernel, name  # which the environment reads
        super().__init__(kernel, name, machine, ProcessEnvironment(self))
        self.loops = [self]
        """Those of all its threads."""
        kernel.processes.append(self)

    def freeze(self, duration_s):
        for loop in self.loops:
            loop.frozen_until_s = max(loop.frozen_until_s, self.kernel.now_s + duration_s)

    def start_thread(self, main):
        """Run ``main`` on another event loop, and return a future of its end."""
        thread = EventLoop(self.kernel, f"{self.name}/{len(self.loops)}", self.machine, self._environment)
        thread.frozen_until_s = self.frozen_until_s
        self.loops.append(thread)
        self.on_death.append(thread.kill)
        ended = self.create_future()

        async def run():
            try:
                await main()
            finally:
                thread.kill()
                self.post(ended.set_result, None)

        thread.spawn(run())
        return ended

    def unhandled(self):
        return [error for loop in self.loops for error in EventLoop.unhandled(loop)]
