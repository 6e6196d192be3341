"""``tools/chaos --pipeline``: durable work through slow stages, under crashes, partial failures and deploys."""
