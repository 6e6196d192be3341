"""What the AgentChat and Agent Framework integrations share: turns, their ids, their jobs and their limits."""
