import pytest

from tests.unit.runtime.limits.lab import Lab
from zmqagents.runtime.limits import sharing
from zmqagents.runtime.limits.pool import Pool
from zmqagents.runtime.operations.requests import Operations


@pytest.fixture
def lab(wired, tmp_path, monkeypatch):
    lab = Lab(wired, f"sqlite:///{tmp_path}/state.db")
    pass_on, ask = Pool.pass_on, Operations.ask

    def counted_move(*arguments):
        lab.moves += 1
        pass_on(*arguments)

    def counted_request(operations, node_id, spec, *arguments, **options):
        lab.requests += spec in (sharing.FIND_SLOT, sharing.AWAIT_SLOT, sharing.DECLINE_SLOT)
        return ask(operations, node_id, spec, *arguments, **options)

    monkeypatch.setattr(Pool, "pass_on", counted_move)
    monkeypatch.setattr(Operations, "ask", counted_request)
    return lab
