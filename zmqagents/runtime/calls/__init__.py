"""Calls and streams: the client, the server and the route to an agent."""
