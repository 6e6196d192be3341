"""An operator's retry of a turn, which goes directly to the store."""

import pytest

from tests.integration.conversations.plain import KeepingAdapter
from tests.support.clusters import within
from zmqagents import JobError
from zmqagents.runtime.administration.actions import CHANGES, Operator, Subject
from zmqagents.runtime.runtime import internals_of

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("name", ["retry", "resume"])
async def test_failed_turn_that_was_kept_is_refused(hosted, there, name):
    async def respond(turn):
        raise ConnectionError

    ann = await hosted(respond, adapter=KeepingAdapter)
    kept, other = [await ann.submit(text) for text in "ab"]
    with pytest.raises(ConnectionError):
        await within(other.result())
    assert await kept.cancel(keep=True)
    operator = Operator(internals_of(there).records().store, "the store")

    async def change(turn):
        job = await operator.find(Subject.JOBS, str(await ann.agent_id()), turn.id)
        return await operator.change(CHANGES[name], Subject.JOBS, job, children=False)

    with pytest.raises(JobError, match="was stopped and kept"):
        await change(kept)
    assert (await change(other)).is_changed
