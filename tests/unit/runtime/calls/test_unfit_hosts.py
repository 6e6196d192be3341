"""An undeliverable call names a member that announces the type in a way that doesn't count."""

import pytest
from autogen_core import AgentId
from autogen_core.exceptions import UndeliverableException
from msgspec.structs import replace

from tests.support.clusters import node_of
from tests.unit.protocol.builders import make_record
from zmqagents.protocol.wire.records import Phase, encode_record


@pytest.mark.parametrize(
    ("phase", "announced", "cause"),
    [
        (Phase.JOINING, "ledger", "node-js announces it, but is still in the phase joining"),
        (Phase.ACTIVE, "ledger.handlers", "node-js announces ledger.handlers with the policy 'by_key'.*'handlers-1'"),
    ],
)
async def test_members_mistake_is_named(wired, phase, announced, cause):
    caller = await wired.host(discovery_timeout_s=0.1)
    record = make_record(1, phase=phase, types=[announced], label="node-js", cluster=caller.config.cluster)
    node_of(caller).membership.merge(encode_record(replace(record, quiet=1)), 0.0)
    with pytest.raises(UndeliverableException, match=cause):
        await caller.send_message("hi", AgentId("ledger", "1"))
