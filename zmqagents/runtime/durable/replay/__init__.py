"""What a step or a wait returns, in the first attempt and in a replay."""
