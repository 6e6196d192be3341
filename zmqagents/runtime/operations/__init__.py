"""What runtimes ask of each other, and the back-pressure on what they send."""
