"""A step's large array is hashed by its bytes. A replay also accepts the hash of its list, as 0.9.0 stored it."""

import asyncio

import numpy as np
import pytest

from tests.unit.runtime.durable.steps.scripts import ACTOR, calls, reach, script, signalled, warnings_of, why_blocked
from zmqagents import step, wait_for_signal
from zmqagents.runtime.durable.replay import digester, digests, upgrades

PICTURE = (np.arange(120_000) % 7).astype("uint8").reshape(300, 400)


@pytest.fixture
def listed(monkeypatch):
    """The shapes of the arrays that have been converted to lists."""
    shapes = []

    def recorded(members_of, own, array):
        members = members_of(own, array)
        shapes.extend([array.shape] * isinstance(members, list))
        return members

    for cls in (digester.Digester, upgrades._ListingDigester):
        monkeypatch.setattr(cls, "_members_of_array", lambda *args, of=cls._members_of_array: recorded(of, *args))
    return shapes


async def total(array):
    return int(array.sum())


def test_digest_covers_the_items_shape_and_dtype_but_not_the_layout(listed):
    changed = PICTURE.copy()
    changed[-1, -1] += 1
    arrays = [PICTURE, changed, PICTURE.reshape(400, 300), PICTURE.view("int8"), np.zeros((10**6, 0))]
    assert len(set(map(digests.digest_of_value, arrays))) == len(arrays)
    assert digests.digest_of_value(np.asfortranarray(PICTURE)) == digests.digest_of_value(PICTURE)
    assert listed == []


@pytest.mark.parametrize("array", [PICTURE[:2], PICTURE.astype(object)], ids=["small", "objects"])
def test_other_arrays_keep_the_digest_of_their_list(array):
    assert digests.digest_of_value(array) == digests.digest_of_value(array.tolist())


async def test_neither_a_replayed_step_nor_a_new_one_lists_its_array(host, listed):
    async def film(_):
        await step("total", total, PICTURE)
        await wait_for_signal("go")
        await step("total", total, PICTURE + 1)
        await asyncio.gather(*(step("each", total, PICTURE + number) for number in (2, 3)))

    assert await warnings_of(await signalled(host, film)) == ()
    assert (calls["film"], listed) == (2, [])


async def test_replay_with_another_array_is_blocked(host):
    async def film(_):
        await step("total", total, PICTURE + calls["film"])
        await wait_for_signal("go")

    assert "other arguments" in await why_blocked(await signalled(host, film))


async def test_replay_accepts_the_digests_of_lists(host, monkeypatch):
    async def film(_):
        await step("total", total, PICTURE)
        numbers = (1, 2) if calls["film"] == 1 else (2, 1)  # only the digests can tell which step is which
        totals = await asyncio.gather(*(step("each", total, PICTURE + number) for number in numbers))
        await wait_for_signal("go")
        return totals[0] - totals[1]

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(digester, "_MAX_LISTED_ITEMS", PICTURE.size)
        both = digests.Arguments._digests  # that release stored no sparse digest
        earlier_release.setattr(digests.Arguments, "_digests", lambda *args, **kwargs: (both(*args, **kwargs)[0], b""))
        job = await host.submit(script(film), ACTOR)
        await reach(job, "waiting")
    await job.signal("go")
    assert (await job.result(), await warnings_of(job)) == (repr(PICTURE.size), ())
