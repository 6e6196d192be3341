"""Where agents are active, and how messages reach them (SPEC.md section 8.6).

``router``: the interface for the runtime. ``locations``: a sender's cache of where agents are. ``arrivals``: what
happens to a message for an agent on arrival. ``claims``: the directory that an agent's home keeps of activations.
``migration``: moving an agent to another node. ``event_order``: forwarding of events, in order. ``activations``: the
table of local agents that all of them share. ``forwarder_outage``: the hosts for which events wait without a forwarder.
"""
