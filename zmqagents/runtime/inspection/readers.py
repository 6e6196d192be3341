"""The readers of what conversations and graphs store. These are the runtime's only imports of a higher layer.

Any host may be asked to list the whole store, even one without conversations, so those layers can't register their
readers. No reader needs a framework. A process imports this module only when its store is inspected.
"""

from zmqagents.conversations import inspection as turns
from zmqagents.langgraph_log.writes import GraphWrites

__all__ = ["GraphWrites", "turns"]
