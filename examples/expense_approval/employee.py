"""Submits an expense, and follows the job until it has a result."""

from __future__ import annotations

from autogen_core import AgentId

from examples.expense_approval.messages import Expense
from zmqagents import BlockingClient, JobStatus


def main() -> None:
    with BlockingClient(discovery_timeout_s=60) as client:
        job = client.submit(Expense("a taxi", 42), AgentId("expenses", "ann"), user="ann")
        for update in job.parts(with_status=True):
            if isinstance(update, JobStatus) and update.state == "waiting":
                print(f"employee: waiting for a {update.waiting_for[0].name}")
        print(f"employee: {job.result()}")


if __name__ == "__main__":
    main()
