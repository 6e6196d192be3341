"""Whatever keeps a message with attachments gets its plain JSON."""

import asyncio
import base64

from autogen_core import AgentId, TopicId, UnknownPayload

from tests.support.clusters import within
from tests.support.scanners import Blob, digest, host_scanner, messages

SCANNER = AgentId("scanner", "default")


async def test_job_and_stored_event_arrive(cluster, store, there):
    await host_scanner(there, "scanner")
    here = await cluster.host(state=store)
    await within(here.wait_for_agents("scanner", 1))
    sent = messages()[1::2]

    for message in sent:
        assert digest(await within((await here.submit(message, SCANNER)).result())) == digest(message)
        await within(here.publish_message(message, TopicId("scanner", "default"), durable=True))

    assert await within(here.send_message(len(sent), SCANNER)) == list(map(digest, sent))


async def test_caller_without_the_class_gets_the_json(cluster):
    host, caller = await cluster.pair()
    await host_scanner(host, "scanner")
    plain = UnknownPayload("Blob", "application/json", b'{"content":"%b"}' % base64.b64encode(bytes(100_000)))

    assert await within(caller.send_message(plain, SCANNER)) == plain


async def test_burst_of_calls_whose_base64_alone_makes_them_large_stays_within_the_windows(cluster):
    host, caller = await cluster.pair()
    await host_scanner(host, "scanner")
    large, medium = Blob(bytes(3_500_000)), Blob(bytes(2_000_000))
    calls = (caller.send_message(message, SCANNER) for message in [large, medium] * 12)

    assert await within(asyncio.gather(*calls)) == [large, medium] * 12
