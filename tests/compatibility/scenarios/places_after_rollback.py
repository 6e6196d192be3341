"""The graphs of ``places``, whose second attempt has run during a rollback to a release that stores less."""

from tests.compatibility import graph_turns as graphs
from tests.compatibility.graph_turns import Story

PREPARED_BY = "0.13.0"
RELEASES = ("0.10.0", "0.11.0")
ROLLS_BACK = False

STORIES = {
    "unfinished": Story(graphs.unfinished_node, ["prepare", "begin", "finish"]),
    "reworded": Story(graphs.reworded_subagent, ["prepare", "begin", "finish"]),
}


async def prepare(scene):
    await graphs.make_attempts(scene, STORIES)


begin = prepare


async def finish(scene):
    await graphs.make_attempts(scene, STORIES)
    outcomes = await graphs.outcomes_of(scene, STORIES)
    orders = 3 if scene.release == "0.11.0" else 2  # that release has started the subgraph anew
    assert outcomes == {
        "unfinished": ("succeeded", "tea milk cake", 3),
        "reworded": ("succeeded", " ".join(["tea"] * orders), orders),
    }
