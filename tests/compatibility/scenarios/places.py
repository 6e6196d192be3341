"""Graphs whose nodes send outside steps, and whose failed turns are retried after the upgrade.

Release 0.10.0 doesn't store which node has sent what, and 0.11.0 doesn't know that a node's place can be given up.
"""

import zmqagents
from tests.compatibility import graph_turns as graphs
from tests.compatibility.graph_turns import Story

RELEASES = ("0.10.0", "0.11.0", "0.12.0")

STORIES = {
    "unfinished-once": Story(graphs.unfinished_node, ["begin", "finish", "finish"]),
    "unfinished-twice": Story(graphs.unfinished_node, ["begin", "begin", "finish"]),
    "finished": Story(graphs.finished_node, ["begin", "finish"]),
    "reworded-once": Story(graphs.reworded_subagent, ["begin", "finish", "finish"]),
    "reworded-twice": Story(graphs.reworded_subagent, ["begin", "begin", "finish"]),
    "reordered": Story(graphs.reordered_node, ["begin", "finish"]),
    "reordered-and-retried": Story(graphs.reordered_node, ["begin", "finish", "finish"]),
    "halted": Story(graphs.reordered_node, ["begin", "begin", "finish"]),
}


async def begin(scene):
    await graphs.make_attempts(scene, STORIES)


async def finish(scene):
    await graphs.make_attempts(scene, STORIES)
    expected = {
        "unfinished-once": ("succeeded", "tea milk cake", 3),
        "unfinished-twice": ("succeeded", "tea milk cake", 3),
        # In a journal of 0.10.0, the second node's event looks like a repeat of the first's.
        "finished": ("succeeded", "tea milk", 1 if scene.is_from_before("0.11.0") else 2),
        "reworded-once": ("succeeded", "tea tea", 2),
        "reworded-twice": ("succeeded", "tea tea", 2),
        # After a rollback, the turn stops only at its second order.
        "reordered": ("failed", "tea", 2 if zmqagents.__version__ == "0.13.0" else 1),
        "reordered-and-retried": ("succeeded", "tea milk", 2),
        "halted": ("succeeded", "tea milk", 2),
    }
    if scene.is_from_before("0.12.0"):  # their own second attempts have already sent too much or too little
        del expected["reworded-twice"], expected["halted"]
    assert await graphs.outcomes_of(scene, expected) == expected
