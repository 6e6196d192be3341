"""A bank of C# ``DurableAgent``s, whose books must balance after kills, freezes and store outages."""
