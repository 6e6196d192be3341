"""A paused turn has changed a persisted field, whose class a deploy moves and extends.

Release 0.7.0 records such changes only with their classes.
"""

from tests.compatibility.chats import installed, with_logs
from tests.integration.conversations import carts
from tests.integration.conversations.conformance.script import plan
from tests.integration.conversations.shops import as_job
from zmqagents.conversations import Conversation

RELEASES = ("0.7.0",)

FRAMEWORKS = installed(*carts.FRAMEWORKS)


@with_logs
async def begin(scene):
    models = carts.deploy()
    for framework in FRAMEWORKS:
        async with scene.runtime() as runtime:
            await carts.host_shop(runtime, framework, models, [])
            chat = Conversation(runtime, "shop", framework)
            assert (await as_job(chat, plan("hi", [carts.ADD], [carts.ADD], [carts.ORDER]))).requests


@with_logs
async def finish(scene):
    models = carts.deploy("cart_items", carts.DEFAULTED)
    try:
        for framework in FRAMEWORKS:
            ordered = []
            async with scene.runtime() as runtime:
                await carts.host_shop(runtime, framework, models, ordered)
                await carts.approve(Conversation(runtime, "shop", framework))
            assert ordered == [[models.Item("tea", 1)] * 2], framework
    finally:
        carts.undeploy()
