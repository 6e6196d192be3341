"""The program behind ./tools/bench: a conductor that compares runtimes, with each side in its own process."""
