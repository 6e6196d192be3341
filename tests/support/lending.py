"""A lent file and its borrowers without runtimes, which would write records of their own."""

import contextlib
from dataclasses import replace

from tests.support.clusters import new_name
from zmqagents.config import make_config
from zmqagents.runtime.lending.borrower import BorrowedStore
from zmqagents.runtime.lending.lender import LendingNode
from zmqagents.runtime.lending.store_node import NodeSettings
from zmqagents.state import open_store
from zmqagents.transport.zeromq import ZeroMqTransport


@contextlib.asynccontextmanager
async def lent(url):
    """Yields a function that creates a borrower of the SQLite file. Its caller closes that."""
    config = make_config({"cluster": new_name(), "discovery": "none"}, {})
    async with contextlib.AsyncExitStack() as stack:
        store = open_store(url)
        stack.push_async_callback(store.close)
        lender = LendingNode(NodeSettings(config, None, ZeroMqTransport), await store.lend())
        stack.push_async_callback(lender.leave)
        await lender.cluster.join()
        settings = NodeSettings(replace(config, seeds=lender.node.record.endpoints), None, ZeroMqTransport)
        yield lambda: BorrowedStore(settings)
