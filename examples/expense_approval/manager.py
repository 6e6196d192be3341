"""Approves all of Ann's expenses that wait for a decision."""

from __future__ import annotations

from autogen_core import AgentId

from examples.expense_approval.messages import Decision
from zmqagents import BlockingClient


def main() -> None:
    with BlockingClient(discovery_timeout_s=60) as client:
        for job in client.jobs(AgentId("expenses", "ann"), state="waiting"):
            print(f"manager: the model says: {job.steps()[0].result}")
            job.signal("decision", Decision(approved=True, by="Bob"))


if __name__ == "__main__":
    main()
