"""The program behind ./tools/demo: a conductor that starts two workers and a coordinator and shows their reports."""
