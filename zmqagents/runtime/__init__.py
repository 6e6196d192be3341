"""AutoGen's ``AgentRuntime`` over the protocol. No lower layer imports autogen_core."""
