"""Approves all of Ann's expenses that wait for a decision, as `zmqagents approvals answer` can too."""

from __future__ import annotations

from autogen_core import AgentId

from zmqagents import BlockingClient, User


def main() -> None:
    with BlockingClient(discovery_timeout_s=60) as client:
        for job in client.jobs(AgentId("expenses", "ann"), state="waiting"):
            print(f"manager: the model says: {job.steps()[0].result}")
            job.signal("decision", value=True, user=User("bob", groups={"managers"}))


if __name__ == "__main__":
    main()
