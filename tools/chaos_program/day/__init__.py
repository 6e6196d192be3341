"""An ordinary bad day of hosted agents: their users, an approver, a failing model, a deploy and kills."""
