"""Walking another thread's stack survives finalizers that let the thread run."""

import pytest

from tests.compatibility.releases import run_python
from tests.support.processes import ROOT

WALKER = """
import gc, random, sys, threading, time, traceback
from zmqagents._platform.memory import reading_other_stacks

class Cycle:
    def __init__(self):
        self.itself = self

    def __del__(self):
        time.sleep(0.002)

def descend(depth):
    descend(depth - 1) if depth else time.sleep(0.0005)

def work():
    while True:
        descend(random.randrange(600))
        descend(0)

random.seed(0)
threading.Thread(target=work, daemon=True).start()
for threshold in 3 * [*range(20, 200)]:
    gc.set_threshold(threshold)
    gc.collect(0)
    Cycle()
    with reading_other_stacks():
        [list(traceback.walk_stack(frame)) for frame in sys._current_frames().values()]
print(gc.isenabled())
"""


@pytest.mark.real_start
@pytest.mark.slow
def test_interpreter_survives_and_collects_again():
    assert run_python(ROOT, "-c", WALKER).strip() == "True"
